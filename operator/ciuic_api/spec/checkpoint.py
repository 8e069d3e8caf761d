"""`spec.checkpoint`: where a run's checkpoints lie, how often they are made, which are kept. Part of `job`."""

import enum
from typing import Annotated

from pydantic import ConfigDict, Field

from ciuic_api.schema import Quantity, Schema, bounded, cel, rules

IN_S3 = "s3://[a-z0-9][a-z0-9.-]{1,61}[a-z0-9](/.*)?"


class Resume(enum.StrEnum):
    AUTO = "Auto"
    NEVER = "Never"


class S3(Schema):
    """How to reach the store; what is absent is left to the AWS defaults."""

    endpoint: Annotated[
        str | None,
        Field(
            max_length=1024,
            json_schema_extra=rules(
                cel(
                    "self.startsWith('http://') || self.startsWith('https://')",
                    "checkpoint.s3.endpoint must begin with http:// or https://; write for example http://minio:9000",
                )
            ),
        ),
    ] = None
    """URL of an S3-compatible store; absent: AWS."""
    region: Annotated[str | None, Field(max_length=64)] = None
    """AWS region; absent: what the store answers to by default."""
    path_style: bool | None = None
    """`true`: the bucket stands in the path, as stores of one's own want it, MinIO or Ceph. `false`: before the host's name, as
    clouds want it. Absent: as AWS has it, and in the path where an endpoint is given."""


class MemoryTier(Schema):
    """Checkpoints kept in the pods' memory, from which a job resumes when its pods survive."""

    every_steps: Annotated[int, bounded("checkpoint.memory.everySteps", 1, 10**9, "10 is common")] = 10
    """Optimizer steps from one copy in memory to the next."""
    peers: Annotated[int, bounded("checkpoint.memory.peers", 0, 1, "1 keeps a copy in the next pod's memory")] = 0
    """1: the next pod keeps a copy of the newest shards, and a pod that is lost costs no more steps than a rank that is."""
    size_limit: Quantity | None = None
    """Size of the memory-backed volume of one pod; absent: three shards of every rank, computed from the model, and two more
    with `peers`. Needed with `command`."""


class Keep(Schema):
    """Which checkpoints stay in S3."""

    last: Annotated[int, bounded("checkpoint.keep.last", 2, 1000, "the newest two are always kept")] = 3
    """Newest checkpoints kept in S3; older ones are deleted, but for the one with the lowest held-out loss among those that
    were made right after an evaluation. In a bucket with versions only a lifecycle rule for old ones frees their room."""
    every_steps: Annotated[int, bounded("checkpoint.keep.everySteps", 0, 10**9, "0 keeps the newest only")] = 0
    """Of every so many steps one checkpoint stays for good: the first at or after each multiple. 0: none does."""


class Checkpoint(Schema):
    """Where checkpoints go, how often, and what is kept. Needed with `training`; with `command` they are those that the script
    makes by `ciuic_trainer.checkpoint`."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            cel(
                "!has(self.memory) || !has(self.memory.everySteps) || !has(self.everySteps)"
                " || self.memory.everySteps < 1 || self.everySteps % self.memory.everySteps == 0",
                "checkpoint.everySteps must be a multiple of checkpoint.memory.everySteps: uploads start from memory;"
                " change one of the two",
            )
        )
    )

    path: Annotated[
        str | None,
        Field(
            max_length=1024,
            json_schema_extra=rules(
                cel(
                    f"self.matches('^{IN_S3}$')",
                    "checkpoint.path must begin with s3:// and name a bucket of 3 to 63 lower-case characters;"
                    " write for example s3://my-bucket/deepseek-ckpts",
                )
            ),
        ),
    ] = None
    """`s3://bucket/prefix`, in a store that knows conditional writes (`If-None-Match`, `If-Match`); a job on another says so at
    its start. May be given by the annotation ciuic.io/checkpoint-path instead."""
    run: Annotated[
        str | None,
        Field(
            min_length=1,
            max_length=256,
            json_schema_extra=rules(
                cel(
                    "self.matches('^[A-Za-z0-9][A-Za-z0-9._/-]*$') && !self.endsWith('/')",
                    "checkpoint.run may hold letters, digits, dots, dashes, underscores and slashes, and must not end"
                    " with a slash; write for example team-a/moe-16b",
                )
            ),
        ),
    ] = None
    """What the checkpoints belong to; outlives the job object. Absent: `<namespace>/<name>`."""
    resume: Resume = Resume.AUTO
    """Never: refused when the run already has checkpoints."""
    secret_name: Annotated[str | None, Field(min_length=1, max_length=253)] = None
    """Secret of this namespace with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (and AWS_SESSION_TOKEN, if any). When it changes,
    running pods take the new keys within two minutes. The keys are removed from the ranks' environment, but any code in the
    trainer container can read them from the mounted Secret. Grant them only the access that this job needs."""
    s3: S3 = S3()
    every_steps: Annotated[int, bounded("checkpoint.everySteps", 1, 10**9, "1000 is common")] = 100
    """The number of optimizer steps between checkpoints in S3."""
    memory: MemoryTier = MemoryTier()
    keep: Keep = Keep()
