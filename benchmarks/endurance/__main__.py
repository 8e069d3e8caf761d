"""Train an unmodified script with checkpoints of 500 MB through faults, and update docs/measurements/soak.md.

Without arguments, the job goes through an hour of mixed faults. With `bad-state`, a short job meets an unloadable
checkpoint and a diverging batch. In both cases, a plain pod first trains the same steps without faults.
"""

import sys

from benchmarks.endurance import bad_state, mixed_faults
from benchmarks.endurance.training import pin_operator
from benchmarks.fault_matrix.__main__ import install
from tests.support import ROOT, benchmark_report


def main() -> None:
    arguments = sys.argv[1:]
    if arguments not in ([], ["bad-state"]):
        sys.exit(f"There is no endurance run {' '.join(arguments)!r}. Leave ARGS empty or set it to bad-state.")
    install()
    pin_operator()
    report = bad_state.measure() if arguments else mixed_faults.measure()
    print(report)
    if arguments or mixed_faults.IS_FULL_RUN:
        benchmark_report.write(report, ROOT / "docs/measurements/soak.md")
