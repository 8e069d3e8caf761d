"""Tokenizes a corpus into shards, and skips the shards that exist."""

import gzip
import os

from workload import work

for shard in range(8):
    path = f"out/train-{shard:05d}.jsonl.gz"
    if os.path.exists(path):
        continue
    with open(path + ".tmp", "wb") as raw, gzip.GzipFile("", "wb", fileobj=raw, mtime=0) as file:
        for document in range(4):
            work(f"{shard}.{document}")
            file.write(b'{"tokens": [%d, %d]}\n' % (shard, document))
    os.rename(path + ".tmp", path)
open("out/_SUCCESS", "w").close()
