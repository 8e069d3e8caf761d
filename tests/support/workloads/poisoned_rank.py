"""A rank of the built-in trainer that finds a sample which makes its model overflow. It is the command of the ranks in
`test_long_training`, which says in POISONED_SAMPLE which one; without that it is an ordinary rank.
"""

import os
import sys
from pathlib import Path

from ciuic_trainer.train import __main__ as entry
from tests.support.workloads.injections import poison_sample

if __name__ == "__main__":
    if sample := os.environ.get("POISONED_SAMPLE"):
        poison_sample(Path(os.environ["POISONED_DATA"]), int(sample))
    sys.exit(entry.main((), os.environ))
