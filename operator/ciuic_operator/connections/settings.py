"""The operator reads these settings from environment variables at startup."""

import logging
import re
from collections.abc import Mapping
from dataclasses import dataclass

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


@dataclass(frozen=True, kw_only=True)
class Settings:
    release_name: str = "deepseekjob"
    release_namespace: str = "deepseekjob-system"
    """The Helm release name and namespace identify the installation that owns the Lease and the agent server's CA."""
    pod_name: str = ""
    pod_uid: str = ""
    """The name and UID of the operator's own pod let it reclaim its Lease after a restart. They are empty outside a
    cluster."""
    agent_server_host: str = "deepseekjob.deepseekjob-system.svc"
    """Rank pods connect to the agent server at this host name or address. The TLS certificate is issued for it."""
    agent_server_port: int = 8443
    agent_server_ca_secret: str = "deepseekjob-agent-server-ca"
    """This Secret in the release namespace has the agent server's certificate, or the CA that issues it."""
    ca_overlap_seconds: float = 120.0
    """A new CA is used once all pods have had it for this long. The kubelet can take 90 s to update a pod's files."""
    webhook_port: int | None = None
    """The checkpoint label webhook listens on this port. None disables it."""
    metrics_port: int = 8080
    """This port serves /metrics, /healthz and /readyz."""
    lease_seconds: float = 15.0
    """A leader that has not renewed its Lease for this long may be replaced. It stops writing after two thirds of this
    time."""
    stall_seconds: float = 60.0
    """The process exits if its event loop makes no progress for this long."""
    kubeconfig: str | None = None
    """The operator uses this kubeconfig file when it runs outside a cluster."""
    trainer_image: str = ""
    """The image for jobs that do not set spec.image. If it is empty, such jobs are rejected."""
    agent_image: str = ""
    """An init container copies the agent from this image into each rank pod."""
    log_level: str = "INFO"
    receivers: tuple[Receiver, ...] = ()
    """The alert receivers come from CIUIC_ALERT_RECEIVERS, which the chart sets from alerts.receivers."""
    alerts_dir: str = "/etc/deepseekjob/alerts"
    """Each alert receiver's Secret is mounted in a subdirectory of this path, as the files `url` and `secret`."""
    verdict_policy: VerdictPolicy = DEFAULT_VERDICT_POLICY
    """The chart value badNodes."""
    node_signals: SignalTable = NO_SIGNALS
    """The table of health signals comes from CIUIC_NODE_SIGNALS, which the chart sets from nodeHealth."""
    max_flagged_percent: int = DEFAULT_MAX_FLAGGED_PERCENT
    """A signal on more than this share of comparable nodes moves no pod."""
    min_signal_seconds: int = DEFAULT_MIN_SIGNAL_SECONDS
    max_moving_pods: int = DEFAULT_MAX_MOVING_PODS
    watch_namespaces: tuple[str, ...] = ()
    """The operator manages jobs only in these namespaces. If it is empty, it manages all namespaces."""
    queue_namespaces: tuple[str, ...] = ()
    """Jobs in these namespaces get no pods without a Kueue queue. The chart sets them from requireQueueIn."""
    job_network_policies: bool = False
    """Whether each job gets a NetworkPolicy that allows ingress only from its own pods."""
    chaos_allowed: bool = False
    """True if CIUIC_CHAOS_ALLOWED permits fault injection in new pods."""

    @property
    def release(self) -> str:
        return f"{self.release_namespace}/{self.release_name}"

    @property
    def path_key_secret(self) -> str:
        """Return the name of the Secret with the key that signs the directories in checkpoints."""
        return f"{self.agent_server_ca_secret.removesuffix('-agent-server-ca')}-path-key"

    @property
    def agent_server_state_secret(self) -> str:
        """Return the name of the Secret in which the operator keeps the certificate that it serves."""
        return f"{self.agent_server_ca_secret}-state"

    @property
    def agent_server_url(self) -> str:
        return f"wss://{self.agent_server_host}:{self.agent_server_port}{PATH}"


def from_environment(environ: Mapping[str, str]) -> Settings:
    """Read the operator's settings, using defaults for unset or empty variables.

    Raises SettingsError for invalid values.
    """

    def text(name: str, default: str) -> str:
        return environ.get(name) or default

    release = text("CIUIC_RELEASE_NAME", "deepseekjob")
    namespace = text("CIUIC_RELEASE_NAMESPACE", "deepseekjob-system")
    level = text("CIUIC_LOG_LEVEL", "INFO").upper()
    if level not in logging.getLevelNamesMapping():
        raise SettingsError(f"CIUIC_LOG_LEVEL is {level!r}; use DEBUG, INFO, WARNING or ERROR")
    return Settings(
        release_name=release,
        release_namespace=namespace,
        pod_name=text("CIUIC_POD_NAME", ""),
        pod_uid=text("CIUIC_POD_UID", ""),
        agent_server_host=text("CIUIC_AGENT_SERVER_HOST", f"{release}.{namespace}.svc"),
        agent_server_port=_parse_port(environ, "CIUIC_AGENT_SERVER_PORT", Settings.agent_server_port),
        agent_server_ca_secret=text("CIUIC_AGENT_SERVER_CA_SECRET", f"{release}-agent-server-ca"),
        ca_overlap_seconds=_parse_seconds(environ, "CIUIC_CA_OVERLAP_SECONDS", Settings.ca_overlap_seconds),
        webhook_port=_parse_port(environ, "CIUIC_WEBHOOK_PORT", 0) if environ.get("CIUIC_WEBHOOK_PORT") else None,
        metrics_port=_parse_port(environ, "CIUIC_METRICS_PORT", Settings.metrics_port),
        lease_seconds=_parse_seconds(environ, "CIUIC_LEASE_SECONDS", Settings.lease_seconds),
        stall_seconds=_parse_seconds(environ, "CIUIC_STALL_SECONDS", Settings.stall_seconds),
        kubeconfig=environ.get("KUBECONFIG") or None,
        trainer_image=text("CIUIC_TRAINER_IMAGE", ""),
        agent_image=text("CIUIC_AGENT_IMAGE", ""),
        log_level=level,
        receivers=_parse_receivers(environ.get("CIUIC_ALERT_RECEIVERS", "")),
        alerts_dir=text("CIUIC_ALERTS_DIR", "/etc/deepseekjob/alerts"),
        verdict_policy=_parse_verdict_policy(environ, "CIUIC_BAD_NODES"),
        node_signals=_parse_node_signals(environ.get("CIUIC_NODE_SIGNALS", "")),
        max_flagged_percent=_parse_count(environ, "CIUIC_MAX_FLAGGED_PERCENT", DEFAULT_MAX_FLAGGED_PERCENT, 0, 100),
        min_signal_seconds=_parse_count(environ, "CIUIC_MIN_SIGNAL_SECONDS", DEFAULT_MIN_SIGNAL_SECONDS, 0, 86400),
        max_moving_pods=_parse_count(environ, "CIUIC_MAX_MOVING_PODS", DEFAULT_MAX_MOVING_PODS, 1, 10000),
        watch_namespaces=_parse_namespaces(environ, "CIUIC_WATCH_NAMESPACES"),
        queue_namespaces=_parse_namespaces(environ, "CIUIC_QUEUE_NAMESPACES"),
        job_network_policies=_parse_bool(environ, "CIUIC_JOB_NETWORK_POLICIES"),
        chaos_allowed=_parse_bool(environ, "CIUIC_CHAOS_ALLOWED"),
    )


def _parse_port(environ: Mapping[str, str], name: str, default: int) -> int:
    text = environ.get(name) or str(default)
    if not text.isdecimal() or not 1 <= int(text) <= 65535:
        raise SettingsError(f"{name} is {text!r}; use a port from 1 to 65535")
    return int(text)


def _parse_seconds(environ: Mapping[str, str], name: str, default: float) -> float:
    text = environ.get(name) or str(default)
    if not re.fullmatch(r"[0-9]+(\.[0-9]+)?", text) or float(text) < 3:
        raise SettingsError(f"{name} is {text!r}; use a number of seconds, at least 3")
    return float(text)


def _parse_count(environ: Mapping[str, str], name: str, default: int, minimum: int, maximum: int) -> int:
    text = environ.get(name) or str(default)
    if not text.isdecimal() or not minimum <= int(text) <= maximum:
        raise SettingsError(f"{name} is {text!r}; use a whole number from {minimum} to {maximum}")
    return int(text)


def _parse_node_signals(text: str) -> SignalTable:
    try:
        return parse_signal_table(text) if text else NO_SIGNALS
    except ValueError as error:
        raise SettingsError(
            f"CIUIC_NODE_SIGNALS is {text[:80]!r}; use a JSON list of {{source, names, action}}: {error}"
        ) from error


def _parse_namespaces(environ: Mapping[str, str], name: str) -> tuple[str, ...]:
    text = environ.get(name)
    if not text:
        return ()
    namespaces = tuple(dict.fromkeys(part.strip() for part in text.split(",")))
    if not all(re.fullmatch(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?", namespace) for namespace in namespaces):
        raise SettingsError(f"{name} is {text!r}; use namespace names without wildcards, as in team-a,team-b")
    return namespaces


def _parse_bool(environ: Mapping[str, str], name: str) -> bool:
    text = environ.get(name) or "false"
    if text not in ("true", "false"):
        raise SettingsError(f"{name} is {text!r}; use true or false")
    return text == "true"


def _parse_verdict_policy(environ: Mapping[str, str], name: str) -> VerdictPolicy:
    text = environ.get(name) or "{}"
    try:
        return VerdictPolicy.model_validate_json(text)
    except ValueError as error:
        example = DEFAULT_VERDICT_POLICY.model_dump_json(by_alias=True)
        raise SettingsError(f"{name} is {text[:80]!r}; use a JSON object such as {example}") from error


def _parse_receivers(text: str) -> tuple[Receiver, ...]:
    try:
        return parse_receivers(text) if text else ()
    except ValueError as error:
        raise SettingsError(
            f"CIUIC_ALERT_RECEIVERS is {text[:80]!r}; use a JSON list of {{name, type, namespaces}}: {error}"
        ) from error
