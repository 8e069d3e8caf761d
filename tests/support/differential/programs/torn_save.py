"""Overwrites its only checkpoint in place, and is slow enough to be killed in between."""

import os
import pickle

from workload import train_step, wait_for_stored_save, work

first = 0
if os.path.exists("out/model.pkl"):
    with open("out/model.pkl", "rb") as file:
        first = pickle.load(file)
        assert pickle.load(file) == ["optimizer", first]
for step in range(first + 1, 33):
    train_step(step)
    if 12 < step < 16:
        wait_for_stored_save()
    if step % 8 == 0:
        with open("out/model.pkl", "wb") as file:
            pickle.dump(step, file)
            file.flush()
            work(f"saving {step}", seconds=0.1)
            pickle.dump(["optimizer", step], file)
