"""Models for `spec.checkpoint`, which configures checkpoint storage and retention."""

import enum
from typing import Annotated

from pydantic import Field

from ciuic.protocol.records import AutomaticResume
from ciuic_api.schema import Schema, bounded, cel, checked, with_rules
from ciuic_api.wire.agent_config import TRANSFER_CONCURRENCY

S3_URI_PATTERN = "s3://[a-z0-9][a-z0-9.-]{1,61}[a-z0-9](/.*)?"
PVC_SCHEME = "pvc://"
CHECKPOINT_URI_PATTERN = f"({S3_URI_PATTERN}|{PVC_SCHEME}[a-z0-9]([a-z0-9.-]*[a-z0-9])?(/.*)?)"


_PathPattern = Annotated[
    str,
    checked(
        "!self.startsWith('/') && !self.startsWith('./') && !self.endsWith('/')",
        "a pattern must be a name or a path relative to checkpoint.directory, without a leading ./ or a slash at"
        " either end; for example, use step-* or runs/cache",
        min_length=1,
        max_length=256,
    ),
]


class S3(Schema):
    """Connection settings for the S3 store. Unset fields use the AWS defaults."""

    endpoint: Annotated[
        str | None,
        checked(
            "self.startsWith('http://') || self.startsWith('https://')",
            "checkpoint.s3.endpoint must begin with http:// or https://; for example, use http://minio:9000",
            max_length=1024,
        ),
    ] = None
    """The URL of an S3-compatible store. Defaults to AWS S3."""
    region: Annotated[str | None, Field(max_length=64)] = None
    """The region of the bucket. Defaults to the store's default region."""
    path_style: bool | None = None
    """Forces path-style S3 URLs (`true`) or virtual-hosted-style URLs (`false`). By default, the AWS configuration file
    decides, or else the store's answer."""


class AutomaticSaveMode(enum.StrEnum):
    AUTO = "Auto"
    ALWAYS = "Always"
    DISABLED = "Disabled"


class AutomaticSaves(Schema):
    """Automatic saves between those of a `command`, which limit the work that a crash loses. They stay in the memory or
    on the disk of the pods, and need a supported framework."""

    mode: AutomaticSaveMode = AutomaticSaveMode.AUTO
    """`Auto` makes them only if they call no save hook from your own code, such as `on_save_checkpoint` or an override
    of `_save_checkpoint`. `Always` calls those hooks too. With `Disabled`, a drain or a suspension still saves the last
    step."""
    overhead_percent: Annotated[int, bounded(1, 50)] = 2
    """The largest share of the training time that automatic saves may take. They take less if the job rarely fails."""


class RetentionPolicy(Schema):
    """The retention policy for checkpoints in the store. Without it, the store keeps the last 3, and every save that a
    `command` keeps in a directory that is lost with its pod."""

    last: Annotated[int, bounded(2, 1000)] = 3
    """The number of most recent checkpoints to keep in the store. Of the checkpoints saved right after an evaluation,
    the one with the lowest evaluation loss is also kept, and so are pinned ones. Each keeps only this many of the
    numbered saves that `pattern` or `completionMarker` declares. A versioned bucket needs a lifecycle
    rule to free the space of deleted checkpoints."""
    every_steps: Annotated[int, bounded(0, 10**9)] = 0
    """Permanently keeps the first checkpoint at or after each multiple of this number of steps. 0 disables this."""


class Checkpoint(Schema):
    """Checkpoint storage and retention. Required with `training`. With `command`, it applies to the
    checkpoints that the script saves in `directory`."""

    model_config = with_rules(
        cel(
            "!has(self.pattern) || has(self.directory)",
            "checkpoint.pattern names the checkpoints in checkpoint.directory; set that too, or remove the pattern",
        ),
    )

    path: Annotated[
        str | None,
        checked(
            f"self.matches('^{CHECKPOINT_URI_PATTERN}$')",
            "checkpoint.path must begin with s3:// and name a bucket of 3 to 63 lowercase characters;"
            " for example, use s3://my-bucket/deepseek-ckpts. For a volume, use pvc://my-claim/deepseek-ckpts."
            " For OSS, COS, OBS and other compatible stores, use s3:// and set checkpoint.s3.endpoint",
            max_length=1024,
        ),
    ] = None
    """The checkpoint location: `s3://bucket/prefix` for an S3-compatible store, or `pvc://claim/directory` for a
    PersistentVolumeClaim that all pods can mount. You can also set it with the annotation ciuic.io/checkpoint-path. A
    `command` that saves to a directory can do without it. Its checkpoints then last only as long as that directory."""
    run: Annotated[
        str | None,
        checked(
            "self.matches('^[A-Za-z0-9][A-Za-z0-9._/-]*$') && !self.endsWith('/')",
            "checkpoint.run may contain only letters, digits, dots, dashes, underscores and slashes, and must not end"
            " with a slash; for example, use team-a/moe-16b",
            min_length=1,
            max_length=256,
        ),
    ] = None
    """The name of the training run that owns the checkpoints. A run outlives the job, so a new job can resume it.
    Defaults to `<namespace>/<name>`. A new job that sets this field continues the run. Without it, a new job with a
    `command` starts a new run and leaves the earlier one in the store. The built-in trainer then continues an
    unfinished run, or stops if that was trained with other settings."""
    directory: Annotated[
        str | None,
        checked(
            "self.matches('^/[^/]')",
            "checkpoint.directory must be an absolute path other than /; for example, use /output",
            max_length=1024,
        ),
    ] = None
    """The directory in which a `command` saves its checkpoints, on each pod's own disk or on a shared volume. What the
    job writes there is mirrored to `path`, and a new pod gets it back before the command starts. Any layout works.
    Defaults to the directory that a supported training framework saves to, or else to the output directory of a plain
    PyTorch loop on the pod's own disk."""
    pattern: _PathPattern | None = None
    """The files or directories in `directory` that are checkpoints: a glob pattern for a name, such as `last.pt`, or
    for a relative path, such as `*/step-*`. Other files then never make a checkpoint. The match that was written last
    becomes `CIUIC_RESUME_FROM`. Saves that a supported framework reports always count."""
    exclude: Annotated[tuple[_PathPattern, ...] | None, Field(min_length=1, max_length=32)] = None
    """Glob patterns for files and directories that are never uploaded, restored or moved, such as `cache` or
    `data/*.bin`. A pattern with a slash is matched against the path relative to the checkpoint directory, the
    working directory or the directory in an argument, and any other against each name."""
    completion_marker: Annotated[
        str | None,
        checked(
            "!self.startsWith('/') && !self.endsWith('/')",
            "checkpoint.completionMarker must be a file name or a path relative to checkpoint.directory; for"
            " example, use step-*/DONE",
            min_length=1,
            max_length=256,
        ),
    ] = None
    """The file that the script writes last in each save: a name or a glob pattern, such as `DONE` or
    `step-*/meta.json`. It is matched against the file's name and against its path relative to `directory`. Without
    `pattern`, the marker's directory becomes `CIUIC_RESUME_FROM`. A file named `.complete` is a marker by default."""
    resume_args: Annotated[
        tuple[Annotated[str, Field(max_length=4096)], ...] | None, Field(min_length=1, max_length=64)
    ] = None
    """Arguments that are appended to the command only when a checkpoint was restored, such as
    `["--resume", "$(CIUIC_RESUME_FROM)"]`. `$(CIUIC_RESUME_STEP)` is its step. For a plain PyTorch loop, the path is
    the newest file with the model and the optimizer, or else the newest with the model. A loop that saves a file for
    each rank, on one machine or without PyTorch needs `pattern` or `completionMarker`. A script given to `sh -c`
    receives the arguments as `"$@"`."""
    automatic_resume: AutomaticResume = AutomaticResume.ENABLED
    """Whether a supported framework is made to load the restored checkpoint. With ExactOnly, a save that is known to
    lose the data position or other state is not taken as a checkpoint. With Disabled, checkpoints are still uploaded
    and restored, but only the script or `resumeArgs` load them, and there are no automatic saves. A change applies from
    the next restart."""
    automatic_saves: AutomaticSaves | None = None
    secret_name: Annotated[str | None, Field(min_length=1, max_length=253)] = None
    """The name of a Secret in the job's namespace with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally
    AWS_SESSION_TOKEN. Running pods pick up rotated keys within 2 minutes. The keys are removed from the ranks'
    environment, but any code in the trainer container can read them from the mounted Secret. Grant them only the access
    that this job needs."""
    s3: S3 = S3()
    transfer_concurrency: Annotated[int, bounded(1, 512)] = TRANSFER_CONCURRENCY
    """The maximum number of 8 MiB parts that each pod transfers at the same time. A pod with little free memory uses
    fewer."""
    keep: RetentionPolicy | None = None

    @property
    def automatic_save_mode(self) -> AutomaticSaveMode:
        return (self.automatic_saves or AutomaticSaves()).mode

    @property
    def save_overhead_fraction(self) -> float:
        """The share of the training time that automatic saves may take, or 0 if they are turned off."""
        settings = self.automatic_saves or AutomaticSaves()
        return 0.0 if settings.mode is AutomaticSaveMode.DISABLED else settings.overhead_percent / 100
