"""Has the layout of timm: a new directory for each start, whose name ends in the image size."""

import argparse
import time
from pathlib import Path

from workload import work

parser = argparse.ArgumentParser()
parser.add_argument("--resume")
args = parser.parse_args()

first = int(Path(args.resume).read_text()) if args.resume else 0
run = Path("out", time.strftime("%Y%m%d-%H%M%S") + "-resnet50-224")
run.mkdir()
for epoch in range(first + 1, 3):
    work(f"epoch {epoch}", seconds=12 if epoch == 2 else 1)
    (run / "last.pth.tar").write_text(str(epoch))
Path("final.txt").write_text((run / "last.pth.tar").read_text())
