"""A small job that checks training and recovery on a cluster."""
