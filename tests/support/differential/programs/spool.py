"""Generates rollouts into a spool directory, then scores each one and deletes it."""

import pickle
from pathlib import Path

from workload import work

spool = Path("out/spool")
if not Path("out/generated").exists():
    spool.mkdir(exist_ok=True)
    for number in range(4):
        work(f"generate {number}", seconds=3)
        (spool / f"rollout_{number}.pkl").write_bytes(pickle.dumps([number] * 100))
    Path("out/generated").touch()
for path in sorted(spool.iterdir()):
    work(f"score {path.stem}", seconds=3)
    with open("out/rewards.txt", "a") as file:
        print(sum(pickle.loads(path.read_bytes())), file=file)
    path.unlink()
