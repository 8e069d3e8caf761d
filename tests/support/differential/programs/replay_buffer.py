"""Saves a small policy often and a large replay buffer rarely, both by renaming."""

import os
import pickle

from workload import train_step


def load(path, default):
    return pickle.load(open(path, "rb")) if os.path.exists(path) else default


def save(path, value):
    with open(path + ".new", "wb") as file:
        pickle.dump(value, file)
    os.replace(path + ".new", path)


buffer = load("out/replay_buffer.pkl", [])
for step in range(load("out/policy.pkl", 0) + 1, 37):
    train_step(step)
    buffer.append(bytes([step]) * 10_000)
    if step % 4 == 0:
        save("out/policy.pkl", step)
    if step % 10 == 0:
        save("out/replay_buffer.pkl", buffer)
