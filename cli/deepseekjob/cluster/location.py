"""The location of a run's objects, and the settings for connecting to its store."""

import os
import re
import shlex
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from ciuic_api import names
from ciuic_api.spec.checkpoint import CHECKPOINT_URI_PATTERN, PVC_SCHEME
from ciuic_api.spec.job_class import read_pinned_class
from ciuic_api.wire.agent_config import StoreConfig, find_store_directory
from deepseekjob.errors import ClientError

from .job_summary import get_annotations
from .kube import Json

if TYPE_CHECKING:
    from ciuic_store.run_links import FoundRun

TRUSTED_STORES_ENV = "CIUIC_TRUSTED_STORES"
"""This variable lists the endpoints and volumes for which the plugin may use its user's own rights, separated by
commas."""
AWS_ENDPOINT = "https://s3.amazonaws.com"


@dataclass(frozen=True, kw_only=True)
class RunLocation:
    namespace: str
    path: str
    """The job's `checkpoint.path`: `s3://BUCKET/PREFIX` or `pvc://CLAIM/PREFIX`, or the directory of a local run."""
    run: str
    """The run's directory below the path, by default `NAMESPACE/JOB`."""
    secret_name: str | None = None
    s3: Json = field(default_factory=dict)
    """The job's `checkpoint.s3`."""
    job: Json | None = None
    """The job, if it is known. Whoever may edit it has chosen all other fields, except `class_template`."""
    class_template: Json = field(default_factory=dict)
    """The pod template of the job's class, or of the namespace's default class. An administrator has written it."""
    found: "FoundRun | None" = None
    """The result of the search, if the run was found by the name of a deleted job."""

    @classmethod
    def from_settings(cls, namespace: str, name: str, checkpoint: Json, job: Json | None = None) -> "RunLocation":
        """Locate the run of the job `name` from a `checkpoint` block that has a path."""
        return cls(
            namespace=namespace,
            path=checkpoint["path"].rstrip("/"),
            run=checkpoint.get("run") or names.default_run(namespace, name),
            secret_name=checkpoint.get("secretName"),
            s3=checkpoint.get("s3") or {},
            job=job,
        )

    @classmethod
    def from_job(cls, job: Json) -> "RunLocation | None":
        """Locate a job's run. Returns None if the job has no store."""
        metadata = job["metadata"]
        checkpoint = job["spec"].get("checkpoint") or {}
        path = checkpoint.get("path") or get_annotations(job).get(names.ANNOTATION_CHECKPOINT_PATH)
        if not path:
            return None
        location = cls.from_settings(metadata["namespace"], metadata["name"], checkpoint | {"path": path}, job)
        return replace(location, class_template=read_pinned_class(job).pod_template)

    def move_to(self, prefix: str) -> "RunLocation":
        """Return the location of the run with another key prefix, in the same bucket and with the same keys."""
        if prefix.startswith(f"{self.path_prefix}/"):
            return replace(self, run=prefix.removeprefix(f"{self.path_prefix}/"))
        segments = prefix.split("/")  # A default run has two segments.
        return replace(self, path="/".join([self.root_uri, *segments[:-2]]), run="/".join(segments[-2:]))

    def check(self) -> None:
        """Raise ClientError unless the run is a directory below the root of a bucket or a volume."""
        from ciuic_store.local_files import is_plain_path  # Commands that read no store use this module too.

        if not re.fullmatch(CHECKPOINT_URI_PATTERN, self.path) or not is_plain_path(self.prefix):
            raise ClientError(
                f"{self.uri!r} is not the location of a run; use a checkpoint.path that begins with s3:// or pvc://,"
                " and no empty, '.' or '..' segments in it or in checkpoint.run"
            )

    @property
    def address(self) -> str:
        """Return the URL of the store's endpoint, or `pvc://CLAIM`."""
        if self.path.startswith(PVC_SCHEME):
            return self.root_uri
        return format_endpoint(self.s3)

    @property
    def is_trusted(self) -> bool:
        listed = os.environ.get(TRUSTED_STORES_ENV, "").split(",")
        return self.address in {entry.strip().rstrip("/") for entry in listed}

    @property
    def trust_setting(self) -> str:
        return f"{TRUSTED_STORES_ENV}={shlex.quote(self.address)}"

    @property
    def uri(self) -> str:
        return f"{self.path}/{self.run}"

    @property
    def root_uri(self) -> str:
        """Return the URI of the bucket or the claim. Keys are relative to it."""
        return "" if self.path.startswith("/") else "/".join(self.path.split("/")[:3])

    @property
    def path_prefix(self) -> str:
        """Return the key prefix of `path`, without a trailing slash. It is empty for the root of a bucket or volume."""
        return self.path.removeprefix(self.root_uri).strip("/")

    @property
    def prefix(self) -> str:
        """Return the key prefix of the run, without a trailing slash."""
        return f"{self.path_prefix}/{self.run}".strip("/")

    @property
    def config(self) -> StoreConfig:
        return StoreConfig(
            bucket=self.root_uri.partition("://")[2],
            prefix=self.prefix,
            endpoint=self.s3.get("endpoint"),
            region=self.s3.get("region"),
            path_style=self.s3.get("pathStyle"),
            directory=find_store_directory(self.path),
        )


def format_endpoint(s3: Json) -> str:
    """Return the URL that a `checkpoint.s3` block selects."""
    return str(s3.get("endpoint") or AWS_ENDPOINT).rstrip("/")
