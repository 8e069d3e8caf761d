"""The alert receivers of a local run."""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from ciuic_api.names import localize_commands
from ciuic_api.spec.loader import load_documents
from ciuic_operator.connections.clock import system_time
from ciuic_operator.model.receivers import Receiver, parse_receivers
from ciuic_operator.outputs.alerts.model import Alert
from ciuic_operator.outputs.alerts.redaction import Secrets, validate_secrets
from ciuic_operator.outputs.alerts.sender import AlertSender
from deepseekjob.errors import ClientError
from deepseekjob.manifests.validation import read_file


class _NoMetrics:
    def add_receiver(self, name: str) -> None: ...

    def record_alerts(self, receiver: str, result: str, count: int) -> None: ...


class LocalSender(AlertSender):
    def __init__(self, receiver: Receiver, secrets: Secrets) -> None:
        super().__init__(receiver, Path(), _NoMetrics(), system_time)
        self._secrets = secrets

    def read_secrets(self) -> Secrets:
        return self._secrets

    def put(self, alert: Alert) -> None:
        super().put(_localize(alert))

    def set_open(self, namespace: str, job: str, alerts: Sequence[Alert], seconds: float) -> None:
        super().set_open(namespace, job, [_localize(alert) for alert in alerts], seconds)


def _localize(alert: Alert) -> Alert:
    cause = alert.cause and localize_commands(alert.cause)
    return replace(alert, is_local=True, cause=cause, remedy=alert.remedy and localize_commands(alert.remedy))


def read_senders(file: Path) -> list[AlertSender]:
    """Read `alerts.receivers` from a file of chart values, with `url` and `secret` in place of `secretName`."""
    try:
        (values,) = load_documents(read_file(file))
        entries = [entry | {"namespaces": ["*"]} for entry in values["alerts"]["receivers"]]
        receivers = parse_receivers(json.dumps(entries))
    except (KeyError, TypeError) as error:
        raise ClientError(
            f"{file} has no list alerts.receivers; give each receiver a name, a type and a URL"
        ) from error
    except ValueError as error:
        raise ClientError(f"{file}: {error}") from error
    senders: list[AlertSender] = []
    for receiver, entry in zip(receivers, entries, strict=True):
        secrets = Secrets(str(entry.get("url", "")), str(entry.get("secret", "")))
        if validate_secrets(secrets):
            raise ClientError(
                f"{file}: receiver {receiver.name} has no valid url. Add `url` with the"
                " webhook's address, and `secret` if it signs messages"
            )
        senders.append(LocalSender(receiver, secrets))
    return senders
