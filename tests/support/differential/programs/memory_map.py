"""Fills a preallocated array through a memory map, and records how many rows are done in another file."""

import json
import os

import numpy as np
from workload import work

is_new = not os.path.exists("out/progress.json")
vectors = np.memmap("out/vectors.dat", "float32", "w+" if is_new else "r+", shape=(32, 256))
for row in range(0 if is_new else json.load(open("out/progress.json"))["rows"], 32):
    work(row)
    vectors[row] = row + 1
    if row % 6 == 5:
        vectors.flush()
        with open("out/progress.json", "w") as file:
            json.dump({"rows": row + 1}, file)
vectors.flush()
