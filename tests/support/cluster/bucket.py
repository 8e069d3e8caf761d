"""A client that reads, corrupts and deletes checkpoints on the local cluster's S3 server."""

import boto3

from tests.support.cluster import jobs


class S3:
    def __init__(self) -> None:
        self.client = boto3.client(
            "s3",
            endpoint_url=jobs.S3_ENDPOINT,
            region_name="us-east-1",
            aws_access_key_id=jobs.S3_KEY,
            aws_secret_access_key=jobs.S3_SECRET,
        )

    def keys(self, run: str) -> list[str]:
        return self._list_keys(f"e2e/{run}/")

    def clear(self) -> None:
        """Delete the checkpoints of all end-to-end tests."""
        self.delete(*self._list_keys("e2e/"))

    def _list_keys(self, prefix: str) -> list[str]:
        pages = self.client.get_paginator("list_objects_v2").paginate(Bucket=jobs.S3_BUCKET, Prefix=prefix)
        return [entry["Key"] for page in pages for entry in page.get("Contents", ())]

    def manifests(self, run: str) -> list[tuple[int, int]]:
        """Return (step, attempt) for each committed checkpoint, oldest first."""
        names = [key.rsplit("/", 1)[1].removesuffix(".json") for key in self.keys(run) if "/manifests/" in key]
        return sorted((int(name.split(".a")[0]), int(name.split(".")[1][1:])) for name in names)

    def read(self, key: str) -> bytes:
        return bytes(self.client.get_object(Bucket=jobs.S3_BUCKET, Key=key)["Body"].read())

    def write(self, key: str, data: bytes) -> None:
        self.client.put_object(Bucket=jobs.S3_BUCKET, Key=key, Body=data)

    def corrupt_shard(self, run: str, checkpoint: tuple[int, int], rank: int) -> None:
        """Flip one byte in a rank's checkpoint shard."""
        directory = f"/steps/{checkpoint[0]}.a{checkpoint[1]}."
        shard = next(key for key in self.keys(run) if directory in key and f"rank-{rank:05d}" in key)
        data = bytearray(self.read(shard))
        data[len(data) // 2] ^= 0xFF
        self.write(shard, bytes(data))

    def delete(self, *keys: str) -> None:
        for key in keys:
            self.client.delete_object(Bucket=jobs.S3_BUCKET, Key=key)
