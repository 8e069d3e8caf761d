"""Takes the place of the built-in trainer, so that jobs with `spec.training` can be tested without PyTorch.

The agent runs `python -m ciuic_trainer`, which finds this module if it is in the working directory or, outside a pod,
on PYTHONPATH. It prepares the process as the real trainer does, and then runs the script and arguments in FAKE_TRAINER.
"""

import os
import runpy
import shlex
import sys
from pathlib import Path

from ciuic.hook.forks import forking
from ciuic.ipc import fault_injection, fork_points
from ciuic.system import ptrace

if __name__ == "__main__":
    if fork_points.STANDBY_ENV in os.environ:
        forking.stand_by(Path(os.environ[fork_points.STANDBY_ENV]))
    ptrace.allow_tracing()
    fault_injection.install_handler(os.environ)
    sys.argv = shlex.split(os.environ["FAKE_TRAINER"])
    runpy.run_path(sys.argv[0], run_name="__main__")
