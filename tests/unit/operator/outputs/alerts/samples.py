"""Sample alerts for the rendering, format and queue tests."""

from dataclasses import replace
from datetime import UTC, datetime

from ciuic_api.reasons import Reason
from ciuic_api.spec.alerts import AlertKind
from ciuic_operator.model.receivers import ReceiverType
from ciuic_operator.outputs.alerts.formats import FORMATS
from ciuic_operator.outputs.alerts.formats.http import Request
from ciuic_operator.outputs.alerts.model import Alert, Message
from ciuic_operator.outputs.alerts.redaction import Secrets

NOW = datetime(2026, 11, 30, 12, 0, 0, tzinfo=UTC)
HOSTILE_TEXT = (
    "boom <@all> <!channel> [click](http://evil) ![](http://evil/x.png) `rm` **b**"
    ' & <at user_id="all"></at>\n# head\u202e'
)

RESTARTING = Alert(
    kind=AlertKind.RESTARTING,
    job_uid="u",
    namespace="team",
    job="tiny",
    at=NOW,
    reason="RankKilled",
    cause=f"rank 3 (pod tiny-1-1, node n1) was killed by SIGKILL after step 40: {HOSTILE_TEXT}",
    attempt=3,
    restarts=2,
    slot=1,
    rank=3,
    node="n1",
    step=40,
    diagnostics_uri="s3://ckpt/runs/team/tiny/diagnostics/2",
)
RECOVERED = replace(
    RESTARTING, kind=AlertKind.RECOVERED, cause=None, checkpoint_step=36, seconds=4, diagnostics_uri=None
)
COMPLETE = replace(
    RECOVERED, kind=AlertKind.COMPLETE, reason="Completed", seconds=8000, slot=None, rank=None, node=None
)
FAILED = replace(
    RESTARTING,
    kind=AlertKind.FAILED,
    reason="RestartLimitExceeded",
    cause="m",
    checkpoint_step=36,
    seconds=8000,
    rank=None,
    node=None,
)
WAITING = replace(RESTARTING, kind=AlertKind.WAITING, reason="Unschedulable", cause="0/3 nodes", slot=None, rank=None)
UPLOADS_RECOVERED = replace(
    RESTARTING, kind=Reason.CHECKPOINT_STALE, resolved=True, reason="CheckpointStale", cause=None
)


def make_message(*alerts: Alert, language: str = "en", dropped: int = 0) -> Message:
    return Message(receiver="oncall", language=language, alerts=alerts, dropped=dropped)


SECRETS = Secrets("https://chat.example/robot/send?access_token=0123456789abcdef", "SECsecret")


def build_request(kind: ReceiverType, batch: Message, secrets: Secrets = SECRETS) -> Request:
    return FORMATS[kind].build_request(batch, secrets, NOW)
