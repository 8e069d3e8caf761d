"""An in-memory store for small objects that has no conditional writes."""

from datetime import UTC, datetime

from ciuic_store.backends.base import ObjectInfo, ObjectNotFoundError

MODIFIED = datetime(2026, 1, 1, tzinfo=UTC)


class PlainStore:
    location = "memory"
    has_create_if_absent = False

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}

    def get_uri(self, key: str) -> str:
        return key

    def get(self, key: str) -> tuple[bytes, str]:
        if key not in self.objects:
            raise ObjectNotFoundError(key)
        return self.objects[key], ""

    def put(self, key: str, data: bytes, *, new: bool = False) -> None:
        self.objects[key] = data

    def list(self, prefix: str) -> list[ObjectInfo]:
        return [
            ObjectInfo(key, len(data), "", MODIFIED) for key, data in self.objects.items() if key.startswith(prefix)
        ]
