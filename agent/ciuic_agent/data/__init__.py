"""Prefetching and caching of training data from S3."""
