"""Hurts a rank of this pod: `python -m ciuic_trainer.chaos CLASS RANK`. Run in rank pods by `kubectl deepseek chaos`."""

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from ciuic_api.chaos import Chaos
from ciuic_api.wire import agent_config

from .ipc import fault_injection


def main(arguments: Sequence[str], environ: Mapping[str, str]) -> str:
    """What was done; SystemExit with a sentence when it was not."""
    what, rank = Chaos(arguments[0]), int(arguments[1])
    if not agent_config.decode(environ[agent_config.ENV]).chaos:
        sys.exit("the chart that made this pod does not allow chaos")
    scratch = Path(environ.get("CIUIC_SCRATCH_PATH") or "/tmp/ciuic")
    attempts = sorted(scratch.glob("attempt-*"), key=lambda folder: int(folder.name.partition("-")[2]))
    try:
        if not attempts:
            raise fault_injection.NotArmedError("no attempt has been started here")
        pid = fault_injection.inflict(fault_injection.file_of(attempts[-1], rank), what)
    except fault_injection.NotArmedError as error:
        sys.exit(f"rank {rank} can not be hurt: {error}")
    return f"process {pid}"


if __name__ == "__main__":
    print(main(sys.argv[1:], os.environ))
