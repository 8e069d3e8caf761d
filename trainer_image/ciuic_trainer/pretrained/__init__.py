"""Locates a pretrained model on a hub, in S3 or in a directory, and derives its sizes."""
