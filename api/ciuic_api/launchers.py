"""Launch modes, and the recognition of launchers such as torchrun in a command line."""

import enum
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import dropwhile, pairwise, takewhile


class LaunchMode(enum.StrEnum):
    AUTO = "Auto"
    PER_RANK = "PerRank"
    PER_NODE = "PerNode"
    RAY = "Ray"


MPI_LAUNCHERS = frozenset({"mpirun", "mpiexec", "mpirun.openmpi", "mpiexec.hydra", "orterun", "prterun", "horovodrun"})
MPI_CAUSE = "cannot start processes in other pods, so each pod would train alone"
MPI_REMEDY = (
    "Replace it and its options with torchrun, as in `torchrun train.py`, and use the backend nccl or gloo."
    " If the program needs MPI itself, set nodes to 1."
)
LAUNCHERS = frozenset(
    {
        *MPI_LAUNCHERS,
        "torchrun",
        "torch.distributed.run",
        "torch.distributed.launch",
        "accelerate launch",
        "accelerate-launch",
        "accelerate.commands.launch",
        "deepspeed",
        "deepspeed.launcher.runner",
        *(f"trl {task}" for task in ("sft", "dpo", "grpo", "kto", "reward", "rloo")),
        *(f"swift {task}" for task in ("sft", "pt", "rlhf")),
        "llamafactory-cli train",
        "axolotl train",
    }
)
"""Programs, Python modules and subcommands that start their own workers."""
SHELLS = frozenset({"sh", "bash", "dash", "busybox", "zsh"})

_WRAPPER = re.compile(r"exec|env|time|nohup|uv|poetry|run|python[\d.]*|-u|-m")
_ASSIGNMENT = re.compile(r"\w+=")
_PLAIN_WORDS = re.compile(r"[\w ./=:,@%+-]+")
_POSITION_REFERENCE = re.compile(r"\$\((\w*RANK|\w*MASTER_\w+|CIUIC_(RUN_ID|TOPOLOGY))\)")
_SHELL_TOKEN = re.compile(r"""#[^\n]*|[;&|\n]|(?:[^\s;&|'"\\]|\\.|'[^']*'?|"(?:[^"\\]|\\.)*"?)+""")


def find_launcher(command: Sequence[str]) -> str | None:
    """Return the launcher that a command runs directly or through `sh -c`, or None. Script files are not read."""
    for words in list_simple_commands(command):
        remaining = dropwhile(_is_wrapper, words)
        program = _get_basename(next(remaining, ""))
        subcommand = next(remaining, "")
        for name in (program, f"{program} {subcommand}"):
            if name in LAUNCHERS and subcommand not in ("--help", "-h", "--version"):
                return name
    return None


def find_program(words: Sequence[str]) -> str:
    """Return the name of what a simple command runs, after wrappers such as `env` and `python -m`."""
    return _get_basename(next(dropwhile(_is_wrapper, words), ""))


def is_rank_command(command: Sequence[str]) -> bool:
    """Return whether a command is evidently the work of one rank: it is a Python program, or it reads LOCAL_RANK."""
    if any(re.search(r"\$[({]?LOCAL_RANK\b", word) for word in command):
        return True
    wrappers = [_get_basename(word) for word in takewhile(_is_wrapper, command)]
    program = next(dropwhile(_is_wrapper, command), "")
    return program.endswith(".py") or any(name.startswith("python") for name in wrappers)


def runs_script_directly(command: Sequence[str]) -> bool:
    """Return whether a command is only a Python program or a launcher, so that no shell can choose the script's
    arguments."""
    command = list(dropwhile(lambda word: word in ("exec", "env") or _ASSIGNMENT.match(word), command))
    if command and _get_basename(command[0]) in SHELLS:
        is_plain = len(command) == 3 and command[1] == "-c" and _PLAIN_WORDS.fullmatch(command[2].strip())
        return bool(is_plain) and runs_script_directly(command[2].split())
    program = _get_basename(command[0]) if command else ""
    return program.startswith("python") or program.endswith(".py") or find_launcher(command) is not None


def can_start_alone(command: Sequence[str], *, per_node: bool) -> bool:
    """Return whether a pod can run a command up to its fork points before it knows its ranks or the other pods.

    Nothing but a launcher may run before the workers, and their arguments must not depend on the pod's position. Such a
    command also has no preparation or later stage for which the launchers of different pods would have to wait.
    """
    if not runs_script_directly(command):
        return False
    words = next(iter(list_simple_commands(command)))
    wrappers = {_get_basename(word) for word in takewhile(_is_wrapper, command)}
    wrappers.update(_get_basename(word) for word in takewhile(_is_wrapper, words))
    if wrappers & {"uv", "poetry"}:  # They install packages first.
        return False
    if any(re.match(r"--no[-_]python", word) for word in words):
        return False
    scripts = [index for index, word in enumerate(words) if word.endswith(".py")]
    script_arguments = words[scripts[0] :] if per_node and scripts else words
    assignments = [word for word in command if _ASSIGNMENT.match(word)]
    if any(_POSITION_REFERENCE.search(word.replace("$(LOCAL_RANK)", "")) for word in (*script_arguments, *assignments)):
        return False
    launcher = find_launcher(command)
    if per_node:
        return launcher is not None and launcher not in MPI_LAUNCHERS
    return launcher is None


def list_simple_commands(command: Sequence[str]) -> Iterator[Sequence[str]]:
    """Yield the words of a command, or those of each command in the script of `sh -c`."""
    command = list(dropwhile(_is_wrapper, command))
    if not command or _get_basename(command[0]) not in SHELLS:
        yield command
        return
    scripts = (word for option, word in pairwise(command) if re.fullmatch(r"-[a-z]*c", option))
    script = next(scripts, "")
    words: list[str] = []
    for token in _SHELL_TOKEN.findall(script.replace("\\\n", "")):
        if token.startswith("<<") or token in ("if", "case"):
            break  # What follows may never run, so it is left to detection at run time.
        if token in ";&|\n":
            yield words
            words = []
        else:
            words.append(token)
    yield words


def _is_wrapper(word: str) -> bool:
    return bool(_ASSIGNMENT.match(word) or _WRAPPER.fullmatch(_get_basename(word)))


def _get_basename(path: str) -> str:
    return path.rpartition("/")[2]


_REFERENCE = re.compile(r"\$\$|\$\(([^)]*)\)")


def expand_command(command: Sequence[str], environ: Mapping[str, str]) -> tuple[str, ...]:
    """Replace `$(NAME)` as Kubernetes does: `$$` becomes `$`, and a reference to an unset variable is left
    unchanged."""

    def replace(match: re.Match[str]) -> str:
        return "$" if match[1] is None else environ.get(match[1], match[0])

    return tuple(_REFERENCE.sub(replace, word) for word in command)
