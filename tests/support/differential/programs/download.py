"""Downloads files in pieces, and continues a partial download where it has stopped."""

import os
import random

from workload import work

for number in range(3):
    path = f"out/model-{number + 1:05d}-of-00003.bin"
    if os.path.exists(path):
        continue
    with open(path + ".incomplete", "ab") as file:
        for piece in range(file.tell() // 4096, 10):
            work(f"{number}.{piece}")
            file.write(random.Random(10 * number + piece).randbytes(4096))
            file.flush()
    os.rename(path + ".incomplete", path)
