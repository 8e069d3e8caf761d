"""Monitoring of GPUs, memory and disk."""
