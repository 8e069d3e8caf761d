"""Saving training state to in-memory snapshots and loading it back."""
