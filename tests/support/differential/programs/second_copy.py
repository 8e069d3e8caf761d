"""Saves to its output directory and to a model registry, and resumes from the registry."""

import os
import pickle

from workload import work

os.makedirs("out", exist_ok=True)
os.makedirs("registry", exist_ok=True)
first = 0
if os.path.exists("registry/last.pkl"):
    with open("registry/last.pkl", "rb") as file:
        first = pickle.load(file)
for step in range(first + 1, 41):
    work(step)
    if step % 8 == 0:
        for place in ("out", "registry"):
            with open(f"{place}/last.pkl", "wb") as file:
                pickle.dump(step, file)
