"""The programs of the differential suite.

To add one, put a script into `programs/` and an entry into `CURRENT_PROGRAMS`. The script runs in an empty volume with
a directory `out`, and the files that it leaves there are its results. It calls `workload.work` for each unit of its
work, and knows nothing of this project.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from typing import Any

from tests.suites import SLOW
from tests.support.python_versions import NEWEST, OLDEST
from tests.support.stacks import STACKS
from tools.localcluster.conda_forge import Package

SCRIPTS = Path(__file__).with_name("programs")
MIB = 2**20


class Fault(Enum):
    KILLED_RANK = "a killed rank"
    SLOW_AGENT = "a killed rank and a slow agent"
    """One agent gets no CPU time from before the save of `Program.stored_step` until some seconds after the kill."""
    OUTAGE = "an error that lasts a minute"
    EVICTED_POD = "an evicted pod"
    """The pod has its grace period."""
    LOST_POD = "a lost pod"
    """The pod vanishes once `Program.stored_step` is in the store. Nothing could bring back a save before its
    upload."""


class Storage(Enum):
    VOLUME = auto()
    """All pods share one persistent volume."""
    DISKS = auto()
    """Each pod has a disk, which is lost with it. The plain Job has a persistent volume for each pod instead."""
    S3FS = auto()
    """Each pod has its own s3fs mount of one bucket."""
    NO_RENAME = auto()
    """Each pod has its own mount of one volume, without rename and links."""
    NFS = auto()
    """Each pod has its own NFS mount. Only tests/vm/test_nfs.py can make these."""


@dataclass(frozen=True)
class Program:
    name: str
    kill_at: str
    """The label of the unit of work at which the fault happens."""
    script: str = ""
    """A Python script and its arguments. The default is `<name>.py`."""
    shell: str = ""
    """A shell command to run instead, in which `{}` is the directory of the scripts."""
    directory: str | None = "out"
    """`checkpoint.directory`, relative to the volume."""
    checkpoint: Mapping[str, Any] = field(default_factory=dict)
    """Other fields of `spec.checkpoint`."""
    is_forked: bool = False
    """Whether the job asks for warm restarts, because the program could show a difference from a new process."""
    varying: tuple[str, ...] = ()
    """Glob patterns of files whose names or contents differ between two plain runs. Only their number is compared."""
    can_gain: bool = False
    """Whether DeepSeekJob resumes the program where a plain Job does not. Its results may then be those without a
    fault."""
    warning: str = ""
    """A part of the warning that the finished job must have, if its resume cannot be exact. Its results may then
    differ."""
    extra_restarts: int = 0
    """The additional restarts that a kill may cost. docs/guides/own-script.md lists each such difference."""
    max_restarts: int | None = None
    """The restart limit of a job that is going to fail. Reaching the default takes half an hour."""
    days: int = 1
    """How often the same job is submitted. The file `day` counts from 1, and the directory `pod` begins empty each
    time."""
    ranks: int = 1
    pods: int = 1
    storage: Storage = Storage.VOLUME
    fault: Fault = Fault.KILLED_RANK
    faulty_slot: int = 0
    """The slot of the pod that is evicted, lost or slow."""
    late_slot: int | None = None
    """The slot of a pod whose ranks start 40 s after the others in each attempt. It needs `Storage.VOLUME`."""
    stored_step: int = 0
    """The step of the last save before the fault."""
    volume_bytes: int | None = None
    memory_bytes: int | None = None
    packages: str | None = None
    """The file in requirements/third-party with the program's packages. The default is the development environment."""
    python: Package | None = None
    """Another interpreter, which has only the standard library."""
    stack: str | None = None
    """One of the older `STACKS`, which replaces `packages`."""
    suite: str = "components"
    """A program adds about 5 s of CPU time to its suite, or 1 to 2 minutes with PyTorch."""

    @property
    def needs_mounts(self) -> bool:
        return self.storage is not Storage.VOLUME or self.volume_bytes is not None

    @property
    def is_light(self) -> bool:
        """Whether the program mostly waits, so that several can run at the same time."""
        return self.ranks == 1 and self.suite not in ("frameworks", "stacks")

    @property
    def command(self) -> list[str]:
        if self.shell:
            return ["bash", "-c", self.shell.replace("{}", str(SCRIPTS))]
        script, *arguments = (self.script or f"{self.name}.py").split()
        return ["python", str(SCRIPTS / script), *arguments]


def describe_framework_program(name: str, kill_at: str, **fields: Any) -> Program:
    """Return a program whose framework names the directory. Its checkpoints contain times, so they are only counted."""
    defaults = {"directory": None, "varying": ("out/*",), "can_gain": True, "suite": "frameworks"}
    return Program(name, kill_at, **(defaults | fields))


LIGHTNING_FILES = ("out/*.ckpt", "out/*")
"""Each start has its own logs, as in a plain Job, but the checkpoints are those of an uninterrupted run."""


def describe_ranking_program(name: str, kill_at: str, option: str = "", **fields: Any) -> Program:
    fields["varying"] = (*fields.get("varying", ()), *LIGHTNING_FILES)
    return describe_framework_program(
        name, kill_at, script=f"lightning_best.py {option}", packages="lightning", **fields
    )


SAVE_STYLES: dict[str, dict[str, Any]] = {
    "mirror": {"script": "sharded.py --average"},
    "marker": {"script": "sharded.py", "checkpoint": {"completionMarker": "state.json"}},
    "adapter": {"script": "sharded.py --framework", "directory": None},
}


def describe_sharded_program(setting: str, style: str, **fields: Any) -> Program:
    """Return a program with two pods that saves in one of the `SAVE_STYLES`."""
    return Program(f"{setting}_{style}", "25", pods=2, stored_step=20, **(SAVE_STYLES[style] | fields))


LOST_DISK: dict[str, Any] = {"storage": Storage.DISKS, "fault": Fault.LOST_POD}
PAUSED_AGENT: dict[str, Any] = {"storage": Storage.DISKS, "fault": Fault.SLOW_AGENT}
EVICTED_DISK: dict[str, Any] = {"storage": Storage.DISKS, "fault": Fault.EVICTED_POD}

CURRENT_PROGRAMS = (
    # Programs that train, without PyTorch.
    Program("clock_seed", "9", directory=None, is_forked=True, varying=("run-*", "orders.txt"), suite=SLOW),
    Program("csv_logger", "28", suite=SLOW),
    Program("empty_directory", "5", directory="run", can_gain=True, extra_restarts=1, storage=Storage.DISKS),
    # A volume may have other writers, so both jobs find their used directory.
    Program("used_volume", "5", script="empty_directory.py", directory="run", max_restarts=1, suite=SLOW),
    Program("gan", "27", suite=SLOW),
    Program("lock_file", "7"),
    Program("loss_spike", "115"),
    Program("newest_by_glob", "16", is_forked=True, suite=SLOW),
    Program("glob_on_oldest_python", "16", script="newest_by_glob.py", python=OLDEST, is_forked=True),
    Program("glob_on_newest_python", "16", script="newest_by_glob.py", python=NEWEST, is_forked=True),
    Program("nightly", "10", directory="pod/out", days=2),
    Program("numbered_files", "500"),
    Program("quick_saves", "19"),
    Program("replay_buffer", "29"),
    Program("rotation", "25", suite=SLOW),
    Program("second_copy", "29", suite=SLOW),
    Program("seeds", "203"),
    Program("single_file", "29"),
    Program("slow_epochs", "evaluate 4"),
    Program(
        "timestamped_run",
        "epoch 2",
        checkpoint={"pattern": "last.pth.tar", "resumeArgs": ["--resume", "$(CIUIC_RESUME_FROM)"]},
        varying=("out/2*",),
    ),
    # Nothing proves that this file is a save, so both jobs crash on it at every start.
    Program("torn_save", "saving 24", max_restarts=1),
    Program(
        "torn_declared_save",
        "saving 24",
        script="torn_save.py",
        checkpoint={"pattern": "model.pkl"},
        can_gain=True,
        suite=SLOW,
    ),
    Program("large_checkpoint", "29", volume_bytes=20 * MIB),
    Program("large_array", "7", directory=None, memory_bytes=560 * MIB, is_forked=True, suite="pods"),
    # Other faults.
    Program("outage", "25", script="rotation.py", fault=Fault.OUTAGE),
    Program("lost_disk_with_link", "28", script="rotation.py", stored_step=24, **LOST_DISK),
    Program("evicted_with_log", "28", script="csv_logger.py", **EVICTED_DISK),
    Program("evicted_without_steps", "26", script="batch_inference.py", **EVICTED_DISK),
    # Two pods.
    describe_sharded_program("shared", "mirror"),
    describe_sharded_program("shared", "marker", suite=SLOW),
    describe_sharded_program("shared", "adapter", fault=Fault.LOST_POD),
    *(describe_sharded_program("disks", style, storage=Storage.DISKS) for style in SAVE_STYLES),
    describe_sharded_program("slow_first_agent", "marker", **PAUSED_AGENT),
    describe_sharded_program("slow_second_agent", "marker", **PAUSED_AGENT, faulty_slot=1),
    describe_sharded_program("slow_second_agent", "adapter", **PAUSED_AGENT, faulty_slot=1),
    describe_sharded_program(
        "slow_second_agent_with_own", "marker", script="sharded.py --all-markers", **PAUSED_AGENT, faulty_slot=1
    ),
    describe_sharded_program("late_first_pod", "marker", late_slot=0),
    describe_sharded_program("late_second_pod", "adapter", late_slot=1, fault=Fault.LOST_POD, faulty_slot=1),
    describe_sharded_program("lost_disk", "mirror", **LOST_DISK, faulty_slot=1, suite=SLOW),
    describe_sharded_program("lost_disk", "marker", **LOST_DISK),
    describe_sharded_program("lost_disk", "adapter", **LOST_DISK, faulty_slot=1),
    *(describe_sharded_program("s3fs", style, storage=Storage.S3FS, suite="storage") for style in SAVE_STYLES),
    *(
        describe_sharded_program("no_rename", style, storage=Storage.NO_RENAME, suite="storage")
        for style in SAVE_STYLES
    ),
    # Shell scripts.
    Program("folds", "2.1", shell="bash {}/folds.sh"),
    Program("tolerant_sweep", "2.1", shell="python {}/fold.py 1 --diverge || echo skipped; python {}/fold.py 2"),
    Program(
        "background_and_tee",
        "16",
        shell="set -o pipefail; sleep 600 > /dev/null & python {}/newest_by_glob.py 2>&1 | tee -a out/train.log",
    ),
    # Programs that do not train.
    Program("batch_inference", "26", suite=SLOW),
    Program("binary_records", "4"),
    Program("download", "2.7"),
    Program("evaluation", "checkpoint-500"),
    Program("memory_map", "27"),
    Program("process_pool", "11"),
    Program("shards", "6.1", suite=SLOW),
    Program("shelve_cache", "4", varying=("out/judge_cache*",)),
    Program("spool", "score rollout_2"),
    Program("work_queue", "26", varying=("out/tasks.db",), suite=SLOW),
    Program("optuna_study", "5", varying=("out/study.db", "out/*.joblib"), packages="optuna", suite="frameworks"),
    # PyTorch with torchrun.
    Program("parent_pid", "7", shell="torchrun {}/parent_pid.py", directory=None, ranks=2, is_forked=True),
    Program(
        "smoke_test_first",
        "16",
        shell="python {}/data_parallel.py --smoke && torchrun {}/data_parallel.py",
        varying=("out/snapshot.pt",),
        ranks=2,
    ),
    Program(
        "tolerated_failure",
        "16",
        shell="torchrun {}/data_parallel.py --diverge || echo skipped; torchrun {}/data_parallel.py",
        varying=("out/snapshot.pt",),
        ranks=2,
    ),
    # Frameworks.
    describe_framework_program("lightning_epochs", "13", packages="lightning"),
    describe_framework_program("accelerate_state", "29", varying=("llama3-state/*",), can_gain=False),
    describe_framework_program("accelerate_loader", "26", can_gain=False),
    describe_framework_program(
        "accelerate_shuffle", "26", script="accelerate_loader.py --shuffle", warning="A new shuffle within an epoch"
    ),
    describe_framework_program("lightning_export", "85", packages="lightning", varying=LIGHTNING_FILES),
    describe_framework_program("lightning_dated", "20", packages="lightning"),
    describe_framework_program("lightning_split", "20", packages="lightning", varying=LIGHTNING_FILES),
    describe_framework_program(
        "lightning_average", "20", script="lightning_split.py --average", packages="lightning", varying=LIGHTNING_FILES
    ),
    describe_ranking_program("lightning_best", "20"),
    describe_ranking_program("lightning_stopped", "test"),
    describe_ranking_program(
        "lightning_within_epoch", "14", "--within-epoch", warning="was not exact. Lightning cannot"
    ),
    describe_ranking_program(
        "lightning_exact_only",
        "14",
        "--within-epoch",
        checkpoint={"automaticResume": "ExactOnly"},
        varying=("out/*step=11.ckpt",),  # The save that is passed over stays, as in the plain Job.
    ),
    describe_ranking_program("lightning_frozen", "20", "--unfreeze"),
    describe_ranking_program(
        "lightning_last_batch",
        "20",
        "--last-batch",
        # The warning is about the script's own save. A slow host would resume exactly from a later, automatic one.
        checkpoint={"automaticSaves": {"mode": "Disabled"}},
        warning="not exact. Lightning skips",
    ),
    describe_framework_program("trainer_patience", "28", script="trainer_early_stop.py"),
    describe_framework_program("trainer_stopped", "test", script="trainer_early_stop.py"),
    describe_framework_program(
        "trainer_stream", "15", script="trainer_data.py stream", warning="not exact. An epoch ended"
    ),
    describe_framework_program(
        "trainer_split", "19", script="trainer_data.py split", varying=("*out/*",), stored_step=10, **LOST_DISK
    ),
    *(
        describe_framework_program(
            f"trainer_{kind}",
            "15",
            script=f"trainer_data.py {kind}",
            # Only a resume causes this warning. No batch may have followed an automatic save.
            warning="The first batch",
            checkpoint={"automaticSaves": {"mode": "Disabled"}},
        )
        for kind in ("shuffle", "augment")
    ),
    describe_framework_program("trainer_dated", "20"),
    describe_framework_program("trainer_encoder", "37", extra_restarts=3),
    describe_framework_program("trainer_epochs", "14"),
    describe_framework_program("trainer_experts", "25"),
    describe_framework_program("trainer_folds", "report"),
    describe_framework_program("trainer_nightly", "35", script="trainer_stock.py pod/out", days=2),
    describe_framework_program("trainer_nightly_on_volume", "35", script="trainer_stock.py out", days=2),
    describe_framework_program("trainer_only_model", "35", script="trainer_stock.py out --save-only-model"),
    describe_framework_program("trainer_average", "step 25"),
    describe_framework_program("trainer_average_tensors", "step 25", script="trainer_average.py --tensors"),
    describe_framework_program("trainer_reference", "15"),
    describe_framework_program("trainer_remaining_folds", "fold 1 step 5"),
    describe_framework_program("trainer_between_folds", "before fold 1", script="trainer_remaining_folds.py"),
    describe_framework_program("trainer_search", "trial 2 step 15", packages="optuna"),
)

NEEDS_NEWER_LIBRARIES = {
    "torch21": (
        "lightning_last_batch",
        "trainer_dated",
        "trainer_experts",
        "trainer_patience",
        "trainer_reference",
        "trainer_stopped",
    ),
    "torch26": ("lightning_last_batch", "trainer_experts", "trainer_reference"),
}
LOSES_ORDER_ON_TORCH21 = (
    "trainer_augment",
    "trainer_epochs",
    "trainer_nightly",
    "trainer_nightly_on_volume",
    "trainer_shuffle",
)
"""These resume within a later epoch, whose order transformers 4.37 does not restore."""


def list_stack_programs() -> list[Program]:
    """Return the programs of the Trainer, Accelerate and Lightning once for each older stack."""
    programs = []
    for stack in STACKS:
        for program in CURRENT_PROGRAMS:
            has_framework = program.name.startswith(("trainer_", "accelerate_", "lightning_"))
            if not has_framework or program.name in NEEDS_NEWER_LIBRARIES[stack]:
                continue
            name = f"{program.name}_{stack}"
            script = program.script or f"{program.name}.py"
            warning = program.warning
            if stack == "torch21" and program.name in LOSES_ORDER_ON_TORCH21:
                warning = "only in the first epoch"
            programs.append(replace(program, name=name, script=script, warning=warning, stack=stack, suite="stacks"))
    return programs


PROGRAMS = (*CURRENT_PROGRAMS, *list_stack_programs())
