"""Train an unmodified script with checkpoints of 500 MB through faults, and update docs/measurements/failures.md.

A plain pod first trains the same steps without faults. The job then goes through an hour of mixed faults.
"""

import sys

from benchmarks.endurance import mixed_faults
from benchmarks.endurance.training import pin_operator
from benchmarks.fault_matrix.__main__ import install
from tests.support import ROOT, benchmark_report


def main() -> None:
    if sys.argv[1:]:
        sys.exit(f"The endurance run takes no arguments, but ARGS is {' '.join(sys.argv[1:])!r}. Leave it empty.")
    install()
    pin_operator()
    report = mixed_faults.measure()
    print(report)
    if mixed_faults.IS_FULL_RUN:
        benchmark_report.write(report, ROOT / "docs/measurements/failures.md")
