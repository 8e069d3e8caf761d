"""Rendering of job status, history and learning-rate plots."""
