"""Utilities for tests that run jobs on the local Kubernetes cluster."""
