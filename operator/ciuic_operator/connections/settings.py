"""Reads the operator's settings from environment variables at startup.

The field `log_level` comes from CIUIC_LOG_LEVEL, and so on, unless it has an alias. An empty variable counts as unset.
The `description` of a field is the remedy in its error, where it follows the word "use".
"""

import logging
import os
import re
from typing import Annotated, Any

from pydantic import BeforeValidator, Field, ValidationError
from pydantic_settings import BaseSettings, SettingsConfigDict

from ciuic_api.verdicts import VerdictPolicy
from ciuic_api.wire.messages import PATH
from ciuic_operator.model.node_signals import (
    DEFAULT_MAX_FLAGGED_PERCENT,
    DEFAULT_MAX_MOVING_PODS,
    DEFAULT_MIN_SIGNAL_SECONDS,
    NO_SIGNALS,
    SignalTable,
    parse_signal_table,
)
from ciuic_operator.model.receivers import Receiver, parse_receivers

DEFAULT_VERDICT_POLICY = VerdictPolicy()


class SettingsError(ValueError):
    """An environment variable is invalid. The message gives its name, its value and how to fix it."""


def _parse_log_level(text: str) -> str:
    if text.upper() not in logging.getLevelNamesMapping():
        raise ValueError("there is no such level")
    return text.upper()


def _parse_namespaces(text: str) -> tuple[str, ...]:
    namespaces = tuple(dict.fromkeys(part.strip() for part in text.split(",")))
    for namespace in namespaces:
        if not re.fullmatch(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?", namespace):
            raise ValueError(f"{namespace!r} is not a valid name")
    return namespaces


def _limit_range(lowest: int, highest: int, noun: str = "a whole number") -> Any:
    return Field(ge=lowest, le=highest, description=f"{noun} from {lowest} to {highest}")


_PORT_RANGE = _limit_range(1, 65535, "a port")
_Seconds = Annotated[float, Field(ge=3, allow_inf_nan=False, description="a number of seconds, at least 3")]
_Switch = Annotated[bool, BeforeValidator({"true": True, "false": False}.get), Field(description="true or false")]
_LogLevel = Annotated[str, BeforeValidator(_parse_log_level), Field(description="DEBUG, INFO, WARNING or ERROR")]
_Namespaces = Annotated[
    tuple[str, ...],
    BeforeValidator(_parse_namespaces),
    Field(description="namespace names without wildcards, as in team-a,team-b"),
]


class Settings(BaseSettings):
    model_config = SettingsConfigDict(
        alias_generator=lambda name: f"CIUIC_{name.upper()}",
        case_sensitive=True,
        env_ignore_empty=True,
        # The validators parse text. They get neither decoded JSON nor the defaults.
        enable_decoding=False,
        validate_default=False,
        frozen=True,
    )

    release_name: str = "deepseekjob"
    release_namespace: str = "deepseekjob-system"
    """The Helm release name and namespace identify the installation that owns the Lease and the agent server's CA."""
    pod_name: str = ""
    pod_uid: str = ""
    """The name and UID of the operator's own pod let it reclaim its Lease after a restart. They are empty outside a
    cluster."""
    agent_server_host: str = Field(
        default_factory=lambda fields: f"{fields['release_name']}.{fields['release_namespace']}.svc"
    )
    """Rank pods connect to the agent server at this host name or address. The TLS certificate is issued for it."""
    agent_server_port: Annotated[int, _PORT_RANGE] = 8443
    agent_server_ca_secret: str = Field(default_factory=lambda fields: f"{fields['release_name']}-agent-server-ca")
    """This Secret in the release namespace has the agent server's certificate, or the CA that issues it."""
    ca_overlap_seconds: _Seconds = 120.0
    """A new CA is used once all pods have had it for this long. The kubelet can take 90 s to update a pod's files."""
    webhook_port: Annotated[int | None, _PORT_RANGE] = None
    """The checkpoint label webhook listens on this port. None disables it."""
    metrics_port: Annotated[int, _PORT_RANGE] = 8080
    """This port serves /metrics, /healthz and /readyz."""
    metrics_require_token: _Switch = True
    """The chart value metrics.requireToken."""
    lease_seconds: _Seconds = 15.0
    """A leader that has not renewed its Lease for this long may be replaced. It stops writing after two thirds of this
    time."""
    stall_seconds: _Seconds = 60.0
    """The process exits if its event loop makes no progress for this long."""
    kubeconfig: str | None = Field(default=None, alias="KUBECONFIG")
    """The operator uses this kubeconfig file when it runs outside a cluster."""
    trainer_image: str = ""
    """The image for jobs that do not set spec.image. If it is empty, such jobs are rejected."""
    agent_image: str = ""
    """An init container copies the agent from this image into each rank pod."""
    log_level: _LogLevel = "INFO"
    receivers: Annotated[tuple[Receiver, ...], BeforeValidator(parse_receivers)] = Field(
        default=(), alias="CIUIC_ALERT_RECEIVERS", description="a JSON list of {name, type, namespaces}"
    )
    """The chart value alerts.receivers."""
    alerts_dir: str = "/etc/deepseekjob/alerts"
    """Each alert receiver's Secret is mounted in a subdirectory of this path, as the files `url` and `secret`."""
    verdict_policy: Annotated[VerdictPolicy, BeforeValidator(lambda text: VerdictPolicy.model_validate_json(text))] = (
        Field(
            default=DEFAULT_VERDICT_POLICY,
            alias="CIUIC_BAD_NODES",
            description=f"a JSON object such as {DEFAULT_VERDICT_POLICY.model_dump_json(by_alias=True)}",
        )
    )
    """The chart value badNodes."""
    node_signals: Annotated[SignalTable, BeforeValidator(parse_signal_table)] = Field(
        default=NO_SIGNALS, description="a JSON list of {source, names, action}"
    )
    """The table of health signals, which the chart sets from nodeHealth."""
    max_flagged_percent: Annotated[int, _limit_range(0, 100)] = DEFAULT_MAX_FLAGGED_PERCENT
    """A signal on more than this share of comparable nodes moves no pod."""
    min_signal_seconds: Annotated[int, _limit_range(0, 86400)] = DEFAULT_MIN_SIGNAL_SECONDS
    max_moving_pods: Annotated[int, _limit_range(1, 10000)] = DEFAULT_MAX_MOVING_PODS
    watch_namespaces: _Namespaces = ()
    """The operator manages jobs only in these namespaces. If it is empty, it manages all namespaces."""
    queue_namespaces: _Namespaces = ()
    """Jobs in these namespaces get no pods without a Kueue queue. The chart sets them from requireQueueIn."""
    job_network_policies: _Switch = False
    """Whether each job gets a NetworkPolicy that allows ingress only from its own pods."""
    chaos_allowed: _Switch = False
    """Whether new pods permit fault injection."""

    @property
    def release(self) -> str:
        return f"{self.release_namespace}/{self.release_name}"

    @property
    def path_key_secret(self) -> str:
        """Return the name of the Secret with the key that signs the directories in checkpoints."""
        return f"{self.agent_server_ca_secret.removesuffix('-agent-server-ca')}-path-key"

    @property
    def metrics_token_secret(self) -> str:
        return f"{self.agent_server_ca_secret.removesuffix('-agent-server-ca')}-metrics-token"

    @property
    def agent_server_state_secret(self) -> str:
        """Return the name of the Secret in which the operator keeps the certificate that it serves."""
        return f"{self.agent_server_ca_secret}-state"

    @property
    def agent_server_url(self) -> str:
        return f"wss://{self.agent_server_host}:{self.agent_server_port}{PATH}"


def read_settings() -> Settings:
    """Read the operator's settings from the environment. Raises SettingsError for the first invalid variable."""
    try:
        return Settings()
    except ValidationError as error:
        problem = error.errors()[0]
        name = str(problem["loc"][0])
        remedy = next(field.description for field in Settings.model_fields.values() if field.alias == name)
        cause = f": {problem['ctx']['error']}" if problem["type"] == "value_error" else ""
        raise SettingsError(f"{name} is {os.environ[name][:80]!r}; use {remedy}{cause}") from error
