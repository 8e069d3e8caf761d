"""Saves after each of its short epochs, and deletes the previous checkpoint."""

import glob
import os

from workload import work

saved = glob.glob("out/epoch_*.ckpt")
first = max((int(open(path).read()) for path in saved), default=0)
for epoch in range(first + 1, 25):
    work(epoch)
    with open(f"out/epoch_{epoch}.ckpt", "w") as file:
        file.write(str(epoch))
    if epoch > 1:
        os.remove(f"out/epoch_{epoch - 1}.ckpt")
