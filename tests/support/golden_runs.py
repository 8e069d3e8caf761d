"""The local runs that earlier commits have written. tests/golden/README.md describes them."""

import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.support import ROOT

COMMITS = ("1429caf1", "b5948e6b")
OUTPUTS = {
    "loop": "80e24e47",
    "results": "80e24e47",
    "stage": "80e24e47",
    "loop-files": "aefa2740",
    "trainer-files": "aefa2740",
}
"""The archives of scripts in pods without `checkpoint.directory`, and the commit that has written each."""
COMMANDS = {
    "finetune": ("finetune", "model", "data.jsonl"),
    "adapter": ("finetune", "model", "count.jsonl", "--lr", "0.02"),
    "records": ("finetune", "model", "data", "german.csv", "russian.csv", "--eval", "questions.csv", "--epochs", "8"),
    "job-file": ("run", "-f", "job.yaml"),
    "mixture": ("run", "-f", "job.yaml"),
    **{
        kind: ("run", "--name", kind, "--", "python", "train.py")
        for kind in ("script", "objects-trainer", "objects-lightning", "seed")
    },
}
"""The arguments of `deepseekjob` that have started each kind of run. All but `adapter` were stopped with Ctrl+C."""


def unpack(commit: str, archive: str, directory: Path) -> Path:
    """Unpack an archive of a commit into a new directory, and return that."""
    directory.mkdir(parents=True)
    # The module `tarfile` would round the times, by which the agent recognizes the files of a save.
    file = ROOT / "tests/golden" / commit / f"{archive}.tar.gz"
    subprocess.run(["tar", "-xzpf", file, "--no-same-owner", "-C", directory], check=True)
    return directory


@dataclass(frozen=True)
class GoldenRun:
    commit: str
    kind: str
    name: str
    saved_step: int
    last_step: int
    last_loss: float | None = None
    """The loss of the last step, when the commit itself has continued a copy of the fine-tune."""

    def __str__(self) -> str:
        return f"{self.commit}-{self.kind}"

    @property
    def command(self) -> tuple[str, ...]:
        return COMMANDS[self.kind]

    @property
    def overlong_counts(self) -> str:
        """What the commit itself has logged about the overlong conversation of `finetune`."""
        return "(0 truncated, 1 skipped)" if self.commit == "80e24e47" else "(1 truncated, 0 skipped)"

    def unpack(self, parent: Path) -> Path:
        """Return a new project directory with the run's inputs and `deepseekjob-runs`. It counts as moved there."""
        return unpack(self.commit, self.kind, parent / "project")


RUNS = (
    GoldenRun("1429caf1", "finetune", "model-8e7b8b", saved_step=2, last_step=144, last_loss=5.3499),
    GoldenRun("1429caf1", "adapter", "model-8c221d", saved_step=87, last_step=87),
    GoldenRun("1429caf1", "job-file", "job-file", saved_step=3, last_step=114, last_loss=5.4129),
    GoldenRun("1429caf1", "mixture", "mixture", saved_step=3, last_step=114, last_loss=5.4129),
    GoldenRun("1429caf1", "script", "script", saved_step=7, last_step=40),
    GoldenRun("b5948e6b", "finetune", "model-9d84ea", saved_step=2, last_step=150, last_loss=5.3402),
    GoldenRun("b5948e6b", "adapter", "model-595134", saved_step=90, last_step=90),
    GoldenRun("b5948e6b", "job-file", "job-file", saved_step=4, last_step=114, last_loss=5.4129),
    GoldenRun("b5948e6b", "mixture", "mixture", saved_step=3, last_step=114, last_loss=5.4197),
    GoldenRun("b5948e6b", "script", "script", saved_step=7, last_step=40),
    GoldenRun("80e24e47", "finetune", "model-9d84ea", saved_step=3, last_step=150, last_loss=5.3358),
    GoldenRun("aefa2740", "objects-trainer", "objects-trainer", saved_step=10, last_step=20),
    GoldenRun("aefa2740", "objects-lightning", "objects-lightning", saved_step=10, last_step=20),
    GoldenRun("aefa2740", "records", "model-5a7eb1", saved_step=3, last_step=72, last_loss=5.5114),
    GoldenRun("aefa2740", "seed", "seed", saved_step=10, last_step=20),
)


def select_runs(*kinds: str) -> list[GoldenRun]:
    """Return the runs of these kinds, from all commits."""
    return [run for run in RUNS if run.kind in kinds]


def get_run(commit: str, kind: str) -> GoldenRun:
    return next(run for run in select_runs(kind) if run.commit == commit)
