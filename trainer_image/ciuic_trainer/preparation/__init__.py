"""Converts raw text, conversations and token files into datasets, both offline and inside a job."""
