"""Overwrites one file in place, like nanoGPT, and loads it only with --resume."""

import sys
from pathlib import Path

from workload import work

file = Path("out/ckpt.pt")
first = int(file.read_text()) if "--resume" in sys.argv else 0
for step in range(first + 1, 33):
    work(step)
    if step % 6 == 0:
        file.write_text(str(step))
