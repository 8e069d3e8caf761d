"""Trains with one seed after the other. When a seed is done, it records the score and deletes the checkpoint."""

import os
import pickle

from workload import train_step

for seed in (1, 2):
    if os.path.exists(f"out/score-{seed}.txt"):
        continue
    state = {"step": 0, "weight": seed}
    if os.path.exists("out/checkpoint.pt"):
        state = pickle.load(open("out/checkpoint.pt", "rb"))
    while state["step"] < 20:
        train_step(100 * seed + state["step"])
        state = {"step": state["step"] + 1, "weight": state["weight"] + seed}
        if state["step"] % 6 == 0:
            with open("out/checkpoint.pt", "wb") as file:
                pickle.dump(state, file)
    with open(f"out/score-{seed}.txt", "w") as file:
        print(state["weight"], file=file)
    os.remove("out/checkpoint.pt")
