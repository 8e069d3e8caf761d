"""Appends one line for each prompt, and continues after the lines that it finds."""

import json
import os

from workload import work

path = "out/generations.jsonl"
done = sum(1 for _ in open(path)) if os.path.exists(path) else 0
with open(path, "a") as file:
    for index in range(done, 32):
        work(index)
        print(json.dumps({"id": index, "text": "token " * index}), file=file, flush=True)
