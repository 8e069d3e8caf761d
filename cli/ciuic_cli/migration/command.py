"""Adapts a command to the variables and addresses of a DeepSeekJob."""

import re
from collections.abc import Iterable, Sequence

# Arguments are joined with NUL, so that one pattern matches an option in a list and in a shell script.
_VALUE_START = r"""[=\s\0]+["']?"""
_NODE_RANK = re.compile(rf"(--(?:node|machine)[-_]rank{_VALUE_START})\d+\b")
_BEFORE_ADDRESS = rf"((?:--(?:master[-_]addr|main[-_]process[-_]ip|rdzv[-_]endpoint)|MASTER_ADDR){_VALUE_START}|tcp://)"
_PROCESS_COUNT = re.compile(rf"--(?:nproc[-_]per[-_]node|num_gpus){_VALUE_START}(\d+)\b")


def build_host_pattern(roles: Iterable[str], index: str) -> str:
    """Return a pattern for the DNS names of the roles' pods whose index matches `index`. A JobSet's have two."""
    names = "|".join(re.escape(role.lower()) for role in roles)
    return rf"(?:(?<![\w./-])|(?<=//))[a-z0-9][a-z0-9-]*-(?:{names})(?:-{index}){{1,2}}(?:\.[a-z0-9.-]+)?(?![\w-])"


def rewrite_arguments(
    arguments: Sequence[str], first_host: str, index_variables: Iterable[str], world_size: int | None
) -> list[str]:
    """Replace fixed node ranks, addresses that match `first_host`, and the variables that hold the pod's index.

    `$(WORLD_SIZE)` is replaced if `world_size` is given.
    """
    text = _NODE_RANK.sub(r"\1$(NODE_RANK)", "\0".join(arguments))
    text = re.sub(_BEFORE_ADDRESS + first_host, r"\1$(MASTER_ADDR)", text)
    for variable in index_variables:
        text = re.sub(rf"(\$[({{]?){re.escape(variable)}\b", r"\1NODE_RANK", text)
    if world_size is not None:
        text = text.replace("$(WORLD_SIZE)", str(world_size))
    return text.split("\0")


def find_process_count(arguments: Sequence[str]) -> int | None:
    """Return the number of processes per pod that a launcher option sets, if any."""
    match = _PROCESS_COUNT.search("\0".join(arguments))
    return int(match[1]) if match else None
