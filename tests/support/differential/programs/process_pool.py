"""Extracts features in spawned processes, and caches each result in a file."""

import hashlib
import multiprocessing
from pathlib import Path

from workload import work

CACHE = Path("out/features")


def extract(clip):
    return clip, hashlib.sha256(str(clip).encode()).digest()


if __name__ == "__main__":
    CACHE.mkdir(exist_ok=True)
    missing = [clip for clip in range(16) if not (CACHE / f"clip_{clip}.npy").exists()]
    with multiprocessing.get_context("spawn").Pool(2) as pool:
        for clip, features in pool.imap(extract, missing):
            work(clip)
            (CACHE / f"clip_{clip}.npy").write_bytes(features)
