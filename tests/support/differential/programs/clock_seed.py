"""Gives each start a new directory and a new sample order, so that it need not save its position in the data."""

import datetime
import glob
import os
import random
import time

from workload import train_step

STAMP = datetime.datetime.now().strftime("%H%M%S")
random.seed(int(time.time()))
sampler = random.Random()

os.makedirs(f"run-{STAMP}", exist_ok=True)
with open("orders.txt", "a") as file:
    print(random.random(), sampler.random(), sep="\n", file=file)
with open(f"run-{STAMP}/train.log", "w") as log:
    for step in range(1, 13):
        train_step(step)
        print(step, file=log, flush=True)
with open("summary.txt", "w") as file:
    print(len(glob.glob("run-*")), "runs and", len(set(open("orders.txt"))), "orders", file=file)
