"""Offline commands that tokenize data, import checkpoints and export models."""
