"""The places where a store can keep its objects: S3 or a shared volume."""
