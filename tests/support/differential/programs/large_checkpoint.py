"""Replaces one large checkpoint atomically, which needs room for two."""

import os

from workload import train_step

first = 0
if os.path.exists("out/last.pkl"):
    with open("out/last.pkl", "rb") as file:
        first = file.read()[0]
for step in range(first + 1, 41):
    train_step(step)
    if step % 8 == 0:
        with open("out/last.tmp", "wb") as file:
            file.write(bytes([step]) * (8 << 20))
        os.replace("out/last.tmp", "out/last.pkl")
