"""Clients that access jobs through the Kubernetes API, and their runs in the store."""
