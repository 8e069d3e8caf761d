"""The content of the cluster's DeepSeekNodeRecord, in which the operator remembers the nodes that jobs found faulty.

The record is visible outside the namespaces of those jobs, so it must never contain text that a tenant can choose.
"""

from datetime import datetime, timedelta
from typing import Annotated, Any

from pydantic import AwareDatetime, Field

from . import API_VERSION, GROUP, VERSION
from .names import Resource
from .schema import Name, Schema

NODE_RECORD_KIND = "DeepSeekNodeRecord"
NODE_RECORDS = Resource(GROUP, VERSION, "deepseeknoderecords")
NODE_RECORD_NAME = "cluster"
MAX_VERDICTS = 256
"""The limit for all namespaces together."""


class Verdict(Schema):
    """The finding of one namespace that a node is faulty."""

    node: Name
    """The name of the node."""
    problem: Name
    """The entry of the problem catalog: the signature of a known error, or else a reason."""
    namespace: Name
    """The namespace of the job that found the problem."""
    at: AwareDatetime
    """When the operator recorded the problem."""
    confirmed_at: AwareDatetime | None = None
    """When an administrator confirmed the verdict. It then affects all namespaces, and its lifetime starts again."""


class VerdictPolicy(Schema):
    """A copy of the chart value badNodes. The operator overwrites any change."""

    lifetime_seconds: int = Field(default=24 * 3600, ge=1, le=30 * 24 * 3600)
    """How long a verdict lasts."""
    max_per_namespace: int = Field(default=8, ge=0, le=64)
    """The number of unconfirmed verdicts that are kept for each namespace. 0 turns verdicts off."""
    shared: bool = False
    """Whether unconfirmed verdicts affect all namespaces."""

    def get_expiry(self, verdict: Verdict) -> datetime:
        return (verdict.confirmed_at or verdict.at) + timedelta(seconds=self.lifetime_seconds)

    def affects_all_namespaces(self, verdict: Verdict) -> bool:
        return self.shared or verdict.confirmed_at is not None


class VerdictRecord(Schema):
    """The nodes that jobs have found faulty. See `kubectl deepseek nodes`."""

    policy: VerdictPolicy = VerdictPolicy()
    verdicts: Annotated[tuple[Verdict, ...], Field(max_length=MAX_VERDICTS)] = ()
    """At most one verdict for each pair of node and namespace."""

    def list_current(self, now: datetime) -> list[Verdict]:
        """Return the verdicts that have not expired."""
        return [verdict for verdict in self.verdicts if now < self.policy.get_expiry(verdict)]


def parse_node_record(body: dict[str, Any]) -> VerdictRecord:
    """Read the content of a DeepSeekNodeRecord object. Unreadable verdicts are left out."""
    return VerdictRecord.read_leniently(body.get("record") or {})


def build_node_record(record: VerdictRecord, previous: dict[str, Any]) -> dict[str, Any]:
    """Return the object that replaces `previous`, which is empty if there is none.

    It keeps the resourceVersion, so the API server rejects it if the operator or an administrator has written in
    between.
    """
    metadata = previous.get("metadata") or {"name": NODE_RECORD_NAME}
    return {"apiVersion": API_VERSION, "kind": NODE_RECORD_KIND, "metadata": metadata, "record": record.to_json()}
