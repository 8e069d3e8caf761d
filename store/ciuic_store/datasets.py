"""The format of uploaded datasets, which all jobs of a namespace share.

`<checkpoint.path>/<namespace>/_datasets/` contains:

chunks/<sha256>     at most PART_BYTES of data
manifests/<sha256>  a Manifest as JSON; written after its chunks

A dataset is the concatenation of its files, cut into chunks. Small files therefore need no request of their own, an
interrupted transfer continues at the next chunk, and two versions of a dataset share the chunks that are equal. Each
object is named by the hash of its content, so the digest in a job's spec proves every byte. No job's name begins with
`_`, so no run is in the way.
"""

import msgspec

from ciuic_store.backends.base import ObjectInfo, Store, call_with_retries


class File(msgspec.Struct, frozen=True, array_like=True, gc=False):
    name: str
    """The path below the dataset's directory, or the base name if the dataset is a single file."""
    size_bytes: int


class Chunk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    name: str
    """The hash of the content. For a dataset in a bucket, it is the key of the object that this is a part of."""
    size_bytes: int
    offset: int = 0
    """The position in that object."""


class Manifest(msgspec.Struct, frozen=True):
    files: list[File]
    chunks: list[Chunk]
    is_file: bool

    @property
    def size_bytes(self) -> int:
        return sum(file.size_bytes for file in self.files)


def get_chunk_key(prefix: str, name: str) -> str:
    return f"{prefix}/chunks/{name}"


def get_manifest_key(prefix: str, digest: str) -> str:
    return f"{prefix}/manifests/{digest.removeprefix('sha256:')}"


def list_bucket_objects(store: Store, key: str) -> tuple[list[ObjectInfo], bool]:
    """Return the objects below a prefix, or else the one with that key, and whether it is the latter.

    Raises StoreError.
    """
    prefix = f"{key.rstrip('/')}/".lstrip("/")
    listed = call_with_retries(lambda: store.list(prefix))
    objects = [entry for entry in listed if not entry.key.endswith("/")]  # Some tools mark folders so.
    if objects or prefix == key:
        return objects, False
    return [entry for entry in call_with_retries(lambda: store.list(key)) if entry.key == key], True
