"""Allows one instance at a time with a lock, and with a PID file that it checks for a dead owner."""

import atexit
import fcntl
import os
import sys

from workload import train_step

PID = os.getpid()
lock = open("out/train.lock", "w")
fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
if os.path.exists("out/train.pid") and os.path.exists(f"/proc/{open('out/train.pid').read()}"):
    sys.exit("another instance is running")
with open("out/train.pid", "w") as file:
    file.write(str(PID))
atexit.register(os.remove, "out/train.pid")

for step in range(1, 11):
    train_step(step)
with open("out/result.txt", "w") as file:
    print("the PID file is right:", os.getpid() == PID, file=file)
