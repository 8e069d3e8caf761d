"""Reads the DeepSeekJobRecords of a job. Each function returns None if the operator has not written the record."""

from collections.abc import Callable
from typing import TypeVar

from ciuic_api.records import RECORD_PLURAL, Failures, History, RankTable, RecordKind, parse_record, record_name
from deepseekjob.errors import ApiRejectedError, NotFoundError

from .kube import JOBS, Cluster, Json

T = TypeVar("T")


def read_ranks(cluster: Cluster, job: Json) -> RankTable | None:
    return _read_record(cluster, job, RecordKind.RANKS, RankTable)


def read_history(cluster: Cluster, job: Json) -> History | None:
    return _read_record(cluster, job, RecordKind.HISTORY, History)


def read_failures(cluster: Cluster, job: Json) -> Failures | None:
    return _read_record(cluster, job, RecordKind.FAILURES, Failures)


def read_if_allowed(read: Callable[[Cluster, Json], T | None], cluster: Cluster, job: Json) -> tuple[T | None, str]:
    """Return a record, or the reason why it is forbidden. A custom role may grant access to jobs only."""
    try:
        return read(cluster, job), ""
    except ApiRejectedError as error:
        if error.code != 403:
            raise
        return None, str(error)


def _read_record(cluster: Cluster, job: Json, part: RecordKind, model: type[T]) -> T | None:
    metadata = job["metadata"]
    path = f"{JOBS}/namespaces/{metadata['namespace']}/{RECORD_PLURAL}/{record_name(metadata['name'], part)}"
    try:
        return parse_record(cluster.get_object(path), metadata["uid"], model)
    except NotFoundError:
        return None
