"""Appends embeddings of a fixed size to one file, and derives its position from the size of that file."""

import os
import struct

from workload import work

RECORD = struct.Struct("<q64f")
path = "out/embeddings.bin"
done = os.path.getsize(path) // RECORD.size if os.path.exists(path) else 0
for batch in range(done // 4, 6):
    work(batch, seconds=3)
    with open(path, "ab") as file:
        file.writelines(RECORD.pack(4 * batch + row, *[row / 4] * 64) for row in range(4))
