"""Saves the last and the best model, and reopens a CSV file for each row of metrics."""

import csv
import os
import pickle
import shutil

from workload import train_step

state = {"step": 0, "best": 1e9}
if os.path.exists("out/checkpoint.pth"):
    with open("out/checkpoint.pth", "rb") as file:
        state = pickle.load(file)
for step in range(state["step"] + 1, 37):
    train_step(step)
    loss = abs(step - 20)
    with open("out/metrics.csv", "a", newline="") as file:
        csv.writer(file).writerow([step, loss])
    if step % 6 == 0:
        is_best = loss < state["best"]
        state = {"step": step, "best": min(loss, state["best"])}
        with open("out/checkpoint.pth", "wb") as file:
            pickle.dump(state, file)
        if is_best:
            shutil.copyfile("out/checkpoint.pth", "out/model_best.pth")
