"""After a loss spike, deletes its newest checkpoint and continues from the one before with a lower rate."""

import glob
import os
import pickle

from workload import train_step


def load():
    saved = sorted(glob.glob("out/step_*.pt"))
    return pickle.load(open(saved[-1], "rb")) if saved else (0, 0)


step, weight = load()
while step < 24:
    rate = 1 if os.path.exists("out/lower-rate") else 2
    train_step(step + 1 if rate == 2 else step + 101)
    step, weight = step + 1, weight + rate
    if step == 22 and rate == 2:
        open("out/lower-rate", "w").close()
        os.remove(max(glob.glob("out/step_*.pt")))
        step, weight = load()
    elif step % 6 == 0:
        with open(f"out/step_{step:04d}.pt", "wb") as file:
            pickle.dump((step, weight), file)
