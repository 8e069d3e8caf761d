"""`python -m deepseekjob` is the command `deepseekjob`, for environments whose scripts are not on the PATH."""

from ciuic_cli.__main__ import run_on_machine

run_on_machine()
