"""Refuses a local run that would be one part of a larger training.

A runner restarts only its own command, so the ranks that others have started would be left in a broken group. The
evidence is in the variables that launchers give to their processes, and in the command. Script files are not read.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise, takewhile

from ciuic_api.launchers import find_launcher, find_program, list_simple_commands
from deepseekjob.errors import ClientError

SIZE_VARIABLES = {
    "WORLD_SIZE": "RANK",
    "OMPI_COMM_WORLD_SIZE": "OMPI_COMM_WORLD_RANK",
    "PMI_SIZE": "PMI_RANK",
    "SLURM_STEP_NUM_TASKS": "SLURM_PROCID",
}
"""A size counts only with its rank, because people also export WORLD_SIZE for their own launcher. SLURM_NTASKS does
not count, because the single process of a batch script has it too."""
NODE_COUNTS = ("--nnodes", "--num-nodes", "--num-machines", "NNODES")
HOST_LISTS = {"-H": ",", "-host": ",", "--host": ",", "-hosts": ",", "--hosts": ",", "--include": "@"}
"""The separator of the hosts in each option, as in `-H a:4,b:4` and `--include a:0,1@b:0,1`."""
USE_KUBERNETES = "For several machines, start the job in a cluster with `kubectl deepseek`"


def require_one_machine(command: Sequence[str], environ: Mapping[str, str]) -> None:
    """Raise ClientError if this process is one of several ranks, or if the command needs other machines."""
    for size, rank in SIZE_VARIABLES.items():
        is_interactive_shell = size == "SLURM_STEP_NUM_TASKS" and "SLURM_PTY_PORT" in environ  # srun --pty bash
        if rank in environ and _is_several(environ.get(size, "")) and not is_interactive_shell:
            raise ClientError(
                f"this process is one of several ranks or tasks ({size}={environ[size]}), but a local run must start"
                " the whole training. Start it once, as in `deepseekjob run -- torchrun --nproc-per-node 4"
                f" train.py`, or unset {size} if the tasks are independent. {USE_KUBERNETES}"
            )
    for words in list_simple_commands(command):
        if find_program(words) == "srun":
            raise ClientError(
                "srun starts its tasks where a local run cannot watch or restart them; remove srun and its options, and"
                f" start the ranks of one machine with torchrun. {USE_KUBERNETES}"
            )
        if setting := _find_several_nodes(words, environ):
            raise ClientError(
                f"the command names several nodes ({setting}), but a local run has one; name only one. {USE_KUBERNETES}"
            )


def _find_several_nodes(words: Sequence[str], environ: Mapping[str, str]) -> str | None:
    """Return the setting that gives a launcher several nodes. The options after its script are not the launcher's."""
    if find_launcher(words) is None:
        return None
    if find_program(words) in ("swift", "llamafactory-cli") and _is_several(environ.get("NNODES", "")):
        return f"NNODES={environ['NNODES']}"
    pieces = []
    for word in takewhile(lambda word: not word.endswith((".py", ".sh")), words):
        pieces += word.split("=", 1)
    for option, value in pairwise(pieces):
        if option.replace("_", "-") in NODE_COUNTS and _is_several(value.rpartition(":")[2]):
            return f"{option} {value}"
        if option in HOST_LISTS:
            hosts = {entry.partition(":")[0] for entry in value.split(HOST_LISTS[option])}
            if len(hosts) > 1:
                return f"{option} {value}"
    return None


def _is_several(text: str) -> bool:
    return text.isdecimal() and int(text) > 1
