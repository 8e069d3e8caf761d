"""Seeds the global random generators of a script, so that a resumed script draws the same data and splits again.

Each new interpreter gets a fresh number, which its stages record as their `Seed`. If the job is going to resume such a
stage for the script, the process that takes the place of the recorded one gets its number instead.

Invariants
----------
- A generator is seeded when its module is imported, so the script's own seed comes later and wins.
- A number serves once in an attempt. Otherwise the runs of a shell loop, or the trials of a search, would be equal.
- A number is not repeated once the script has skipped a training that had it. See `skipped_stages`.
- Forked children, and the generators of GPUs, are left alone.
"""

from __future__ import annotations

import fcntl
import os
import sys
import zlib
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ciuic.ipc.attempt_directory import read_instruction
from ciuic.ipc.checkpoint_directory import Briefing, Seed, TrainingStage
from ciuic.protocol.records import AutomaticResume, Finding

from ..launcher_support import read_topology
from ..patching import after_import, guarded
from .draws import Draws

GENERATORS = {"random": "Random", "numpy.random": "seed", "torch": "default_generator"}
"""The modules with a global generator, each with an attribute by which it is recognized."""
CODE = "-c"
"""Stands for the program of an interpreter that gets its code as an argument or from its input."""
NOT_REPEATED = Finding(
    "The script could not be given the random seed of its earlier start, and its data cannot be compared. If it draws"
    " its data or its split at random, it now trains on other rows.",
    "Start the script with the same arguments each time, or set a seed before it loads its data.",
)
OTHER_DRAWS = Finding(
    "The script has skipped a finished training, so the resumed one gets other random numbers, and its data cannot be"
    " compared. If it draws its data or its split at random, it now trains on other rows.",
    "Set a seed for each training before it draws its data.",
)

_seed: Seed | None = None
_generators: set[str] = set()
"""The modules whose generators the hook seeds in this process."""
_draws: Draws | None = None
"""The use of the number, if it is a repeated one and the script has finished a training that it may now skip."""


@guarded
def install(directory: Path, program: str | None, arguments: Sequence[str]) -> None:
    """Choose the number of a new interpreter, and seed each generator when the script imports it."""
    global _seed, _draws
    # The interpreter's options, and the directory of a project that has moved, make no other program.
    position = next((index + 1 for index, word in enumerate(arguments) if program and word.endswith(program)), 0)
    _seed, _draws = _take_seed(directory, program or CODE, zlib.crc32(os.fsencode("\0".join(arguments[position:]))))
    # The user's own `sitecustomize` has run already, and may have seeded what it has imported.
    _generators.update(name for name in GENERATORS if not {name, "sitecustomize"} <= sys.modules.keys())
    os.register_at_fork(after_in_child=_generators.clear)
    for name in GENERATORS:
        after_import(name, partial(_seed_generator, name))


@guarded
def restart(directory: Path, seeded: Collection[str]) -> set[str]:
    """Seed the worker of a warm restart like a new interpreter, and return the modules that need no other seed.

    `seeded` are the modules that an installed package has seeded before the fork point.
    """
    global _seed, _draws
    inherited = _seed
    _seed = _draws = None  # After an error, no stage may record the parent's number.
    if inherited is None:
        return set()
    _seed, _draws = _take_seed(directory, inherited.program, inherited.arguments)
    for name in _generators.difference(seeded):
        # With the same number the state is right, even if an import has drawn from it.
        _seed_generator(name, sys.modules.get(name), keeps_state=_seed.number == inherited.number)
    return _generators


def list_own_seeds() -> tuple[Seed, ...]:
    """Return the `TrainingStage.seeds` of this process. A forked child has those of its parent."""
    return () if _seed is None else (_seed,)


def find_used_seed() -> Seed | None:
    """Return the seed of this process if it may be that of a skipped training, and the script depends on it."""
    return _seed if _draws is not None and _draws.uses_number() else None


def is_spent(briefing: Briefing, saved: TrainingStage) -> bool:
    """Return whether the number of a restored stage is no longer repeated, because a skipped stage had it too."""
    skipped = (stage for stage in briefing.stages if f"skipped/{stage.identity}" in briefing.marks)
    spent = {seed.number for stage in skipped for seed in stage.seeds}
    return any(seed.number in spent for seed in saved.seeds)


def find_defect(saved: TrainingStage, stage: TrainingStage, *, has_other_draws: bool = False) -> Finding | None:
    """Return a finding if a stage continues another with other draws, and no digest shows that their data is equal."""
    if _seed is None or all(each.facts and each.facts.data_digest for each in (saved, stage)):
        return None
    if has_other_draws:
        return OTHER_DRAWS
    numbers = [seed.number for seed in saved.seeds if seed.rank == _seed.rank]
    return NOT_REPEATED if numbers and _seed.number not in numbers else None


def _seed_generator(name: str, module: Any, *, keeps_state: bool = False) -> None:
    # The script may have its own module of any of these names.
    if _seed is None or name not in _generators or not hasattr(module, GENERATORS[name]):
        return
    if not keeps_state:
        _set_number(name, module, _seed.number)
    if _draws is not None:
        _draws.watch(name)


def _set_number(name: str, module: Any, number: int) -> None:
    if name == "torch":
        module.default_generator.manual_seed(number)  # `torch.manual_seed` would also give all GPUs one seed.
    elif name == "numpy.random":
        module.seed(divmod(number, 2**32))  # `random` takes the halves in the other order, so the two streams differ.
    else:
        module.seed(number)


def _take_seed(directory: Path, program: str, arguments: int) -> tuple[Seed, Draws | None]:
    """Return a recorded or a fresh seed with its `_draws`, and add this start to the list for its rank and program."""
    rank = _read_rank()
    briefing = read_instruction(directory, Briefing) or Briefing("")
    with (directory / f"seeds-{rank}-{zlib.crc32(os.fsencode(program))}").open("a+") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        file.seek(0)
        earlier = [tuple(map(int, line.split())) for line in file]
        repetition = sum(start[0] == arguments for start in earlier)
        seed = Seed(rank, program, arguments, repetition, not earlier, int.from_bytes(os.urandom(7), "big"))
        match = _find_recorded(briefing, seed)
        draws = None
        if match and all(start[1] != match.number for start in earlier):
            seed = Seed(rank, program, arguments, repetition, match.is_first and not earlier, match.number)
            if any(mark.startswith("finished/") for mark in briefing.marks):
                draws = Draws(seed.number)
        file.write(f"{arguments} {seed.number}\n")
    return seed, draws


def _find_recorded(briefing: Briefing, start: Seed) -> Seed | None:
    """Return the seed of the earlier process whose place a new one takes."""

    def list_seeds(stages: Iterable[TrainingStage]) -> list[Seed]:
        seeds = (seed for stage in stages for seed in stage.seeds)
        return [seed for seed in seeds if (seed.rank, seed.program) == (start.rank, start.program)]

    skipped = list_seeds(stage for stage in briefing.stages if f"skipped/{stage.identity}" in briefing.marks)
    spent = {seed.number for seed in skipped}
    stages = _list_resumable(briefing)
    recorded = list_seeds(stages)
    unfinished = list_seeds(stage for stage in stages if f"finished/{stage.identity}" not in briefing.marks)
    matches = [seed for seed in recorded if (seed.arguments, seed.repetition) == (start.arguments, start.repetition)]
    if any(seed.arguments == start.arguments for seed in skipped):
        # A loop that skips runs of one command counts the others anew, so the next run is the unfinished one.
        matches += [seed for seed in unfinished if seed.arguments == start.arguments]
    numbers = {seed.number for seed in recorded} - spent
    if not matches and start.is_first and start.program != CODE and len(numbers) == 1:
        # If the program had run before its training, as with `--prepare`, this start may be that other one.
        matches = [seed for seed in unfinished if seed.is_first]
    return next((seed for seed in reversed(matches) if seed.number not in spent), None)


def _list_resumable(briefing: Briefing) -> list[TrainingStage]:
    """Return the restored stages whose checkpoints the job would load for the script, oldest first."""
    if briefing.automatic_resume is AutomaticResume.DISABLED:
        return []
    identities = {stage.identity for stage in briefing.stages}
    stages = []
    for stage in briefing.stages:
        has_twin = f"repeated/{stage.identity}" in briefing.marks or f"{stage.checksum}-1" in identities
        is_refused = stage.defect is not None and briefing.automatic_resume is AutomaticResume.EXACT_ONLY
        if stage.checkpoint and not (has_twin or is_refused or f"abandoned/{stage.identity}" in briefing.marks):
            stages.append(stage)
    return stages


def _read_rank() -> int:
    """Return the rank that this process has or would have. RANK may count pods, and some launchers do not set it."""
    topology = read_topology()
    local_rank = os.environ.get("LOCAL_RANK", "")
    first_rank = topology.node_rank * topology.ranks_per_node if topology else 0
    return first_rank + (int(local_rank) if local_rank.isdecimal() else 0)
