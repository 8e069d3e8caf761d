"""The workers of one launcher share a file that is named after their parent."""

import os
import sys
import time

from workload import train_step

os.makedirs("pod/cache", exist_ok=True)
path = f"pod/cache/dataset-{os.getppid()}"
if os.environ["LOCAL_RANK"] == "0":
    open(path, "w").close()
deadline = time.time() + 30
while not os.path.exists(path):
    if time.time() > deadline:
        sys.exit(f"{path} does not exist")
    time.sleep(0.1)
for step in range(1, 11):
    train_step(step)
