"""The object storage client and its credentials."""
