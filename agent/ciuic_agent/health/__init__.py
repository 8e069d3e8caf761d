"""Preflight checks and monitoring of GPUs, memory and disk."""
