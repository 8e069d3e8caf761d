"""Evaluation, step logs, experiment trackers and profiling."""
