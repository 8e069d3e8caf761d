"""Saves training state to the memory tier and loads it back, at any world size."""
