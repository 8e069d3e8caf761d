"""Run the built-in trainer so that the sample in POISONED_SAMPLE, if set, causes an overflow."""

import os
import sys
from pathlib import Path

from ciuic_trainer import __main__ as entry
from tests.support.workloads.injections import poison_sample

if __name__ == "__main__":
    if sample := os.environ.get("POISONED_SAMPLE"):
        poison_sample(Path(os.environ["POISONED_DATA"]), int(sample))
    sys.exit(entry.main((), os.environ))
