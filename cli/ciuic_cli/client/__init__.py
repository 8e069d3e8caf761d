"""Clients that read jobs from Kubernetes and diagnostics from their store."""
