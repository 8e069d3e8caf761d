"""Builds its features in memory and normalizes them in place."""

import os

import numpy as np
from workload import train_step

features = np.ones(300 << 18, "float32")
os.makedirs("out", exist_ok=True)
features -= 0.5
for step in range(1, 11):
    train_step(step)
with open("out/mean.txt", "w") as file:
    print(features.mean(), file=file)
