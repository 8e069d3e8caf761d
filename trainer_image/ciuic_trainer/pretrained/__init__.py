"""Locates a pretrained model on the Hugging Face Hub, in S3 or in a directory, and derives its sizes."""
