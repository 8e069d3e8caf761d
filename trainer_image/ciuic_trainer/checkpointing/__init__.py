"""Checkpoint formats, the memory tier, the storage layout and resharding. Does not import torch."""
