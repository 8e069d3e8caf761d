"""Writes the weights, evaluates them, and only then records the epoch in a separate file."""

import json
import os
import pickle

from workload import work

first = json.load(open("out/progress.json"))["epoch"] if os.path.exists("out/progress.json") else 0
weight = pickle.load(open(f"out/weights-{first}.pkl", "rb")) if first else 1
for epoch in range(first + 1, 6):
    work(f"train {epoch}", seconds=3)
    weight = 3 * weight + epoch
    with open(f"out/weights-{epoch}.pkl", "wb") as file:
        pickle.dump(weight, file)
    work(f"evaluate {epoch}", seconds=1)
    with open("out/progress.json", "w") as file:
        json.dump({"epoch": epoch}, file)
