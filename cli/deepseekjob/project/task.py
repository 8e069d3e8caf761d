"""The description of what to run.

`kubectl deepseek run` builds one from its options, and Python programs write it directly.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any


@dataclass(frozen=True, kw_only=True)
class Task:
    """A description of what to run: a command or a job file, with its resources. Pass it to `Client.run`.

    The fields are the options of `kubectl deepseek run`, and error messages use the names of those options. A field
    that is not set takes its value from `file`, then from the job's class, and then from the default of `run`. The
    values are checked when the task is run. A task cannot be changed, so use `dataclasses.replace` to vary it in a
    sweep.

    Example:
        ```python
        base = Task(directory="my-project", nodes=2, gpus=8, data=["s3://corpus/wiki:data"], time_limit="12h")
        for rate in ("1e-3", "1e-4"):
            client.run(dataclasses.replace(base, command=["torchrun", "train.py", "--lr", rate]))
        ```
    """

    command: str | Sequence[str] = ()
    """The command that runs in each pod, in a copy of `directory`: a list of words, or one line for a shell."""
    directory: str | Path = "."
    """The project's directory on this machine. It is uploaded if `command` is set, or if the job in `file` has
    `spec.code`."""
    file: str | Path | Mapping[str, Any] | None = None
    """A job to start from, as the path of a YAML file or as a dictionary. A file may also have ConfigMaps and
    Secrets."""
    name: str | None = None
    """The job's name. With an upload, the default is the name of the file's job or of the directory, with a random
    suffix."""
    nodes: int | None = None
    """The number of pods, from 1 to 4,096. The default is 1."""
    gpus: int | None = None
    """The number of GPUs of each pod, up to 64. 0 trains on CPUs. The default is 1, or 0 if the cluster has no GPUs."""
    accelerator: str | None = None
    """The vendor of the GPUs, as in `spec.accelerator`. The default is the one that the cluster's nodes offer."""
    class_name: str | None = None
    """The name of the job class, which supplies settings such as the image and the store. The default is the
    namespace's."""
    image: str | None = None
    """The container image of the pods. The default comes from the class or the operator."""
    env: Mapping[str, str] = field(default_factory=dict)
    """Environment variables. Everyone who can read the job can read them. One that is named like a token joins
    `secrets`."""
    secrets: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Environment variables that are masked in logs. They are kept in a Secret, which is deleted with the job."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """Labels of the job and its pods, by which `Client.list_jobs` and --selector find it."""
    cpu: str | float | None = None
    """The CPU cores to request for each pod, such as `8` or `500m`."""
    memory: str | None = None
    """The memory request and limit of each pod, with its unit, such as `64Gi`."""
    data: Sequence[str] = ()
    """Datasets as `SOURCE` or `SOURCE:PATH`. A source is `s3://BUCKET/PREFIX`, or a local path relative to
    `directory`."""
    mounts: Sequence[str] = ()
    """PersistentVolumeClaims to mount in each pod, as `CLAIM:PATH`, or as `CLAIM:PATH:ro` for reading only."""
    checkpoint_directory: str | None = None
    """The directory in which the script saves its checkpoints, relative to the project. It is restored after a
    restart."""
    checkpoint_pattern: str | None = None
    """The names of the checkpoints in that directory, such as `step-*`. `CIUIC_RESUME_FROM` then names the restored
    one."""
    checkpoint_exclude: Sequence[str] = ()
    """Glob patterns for what the script writes and the job must not store, such as `data`. A new pod lacks it."""
    requirements: str | Path | None = None
    """The file to install: a pip requirements file, pyproject.toml or setup.py. By default, it is detected."""
    extras: Sequence[str] = ()
    """The extras and dependency groups of pyproject.toml or setup.py to install."""
    no_requirements: bool = False
    """If true, the pods install no packages. This cannot be combined with `requirements` or `extras`."""
    time_limit: str | timedelta | None = None
    """How long the job may hold its nodes before it saves and fails, such as `90m`, `12h`, `2d` or `1-12:00:00`."""
    max_restarts: int | None = None
    """How often the job may restart after failures without a newer checkpoint. Drains and preemptions do not count."""
    resume: str | None = None
    """The name of a job, which may have been deleted. The new job starts from a copy of its newest checkpoint."""
    resume_args: str | Sequence[str] = ()
    """Arguments that are appended to the command when a checkpoint was restored, such as
    `--resume $(CIUIC_RESUME_FROM)`."""
    queue: str | None = None
    """The name of the queue in Kueue or Volcano in which the job waits for its resources."""
    store: str | None = None
    """The store for code, checkpoints and results: `s3://BUCKET/PREFIX` or `pvc://CLAIM/PREFIX`."""
    store_secret: str | None = None
    """The name of the Secret with the keys for the bucket in `store`."""
    store_endpoint: str | None = None
    """The URL of the S3 endpoint of the bucket in `store`. The default is AWS."""
    force_conflicts: bool = False
    """If true, a job file that is applied again overwrites the fields that another client has set."""
