"""Tests for reading the operator's settings from environment variables."""

import json
import os
from unittest.mock import patch

import pytest

from ciuic_operator.connections.settings import Settings, SettingsError, read_settings


def read_from(environ: dict[str, str]) -> Settings:
    with patch.dict(os.environ, environ, clear=True):
        return read_settings()


def test_an_empty_environment_has_all_defaults() -> None:
    defaults = read_from({})
    assert defaults.agent_server_url == "wss://deepseekjob.deepseekjob-system.svc:8443/v1/agent"
    assert defaults.agent_server_ca_secret == "deepseekjob-agent-server-ca" and defaults.webhook_port is None
    assert read_from({field.alias: "" for field in Settings.model_fields.values() if field.alias}) == defaults


def test_variables_with_similar_names_are_ignored() -> None:
    assert read_from({"pod_name": "p", "POD_NAME": "p", "ciuic_pod_name": "p", "kubeconfig": "/x"}) == read_from({})


def test_all_settings_are_read_from_the_environment() -> None:
    settings = read_from(
        {
            "CIUIC_RELEASE_NAME": "ds",
            "CIUIC_RELEASE_NAMESPACE": "ml",
            "CIUIC_POD_NAME": "p",
            "CIUIC_POD_UID": "u",
            "CIUIC_AGENT_SERVER_PORT": "9443",
            "CIUIC_METRICS_PORT": "9090",
            "CIUIC_LEASE_SECONDS": "15",
            "CIUIC_LOG_LEVEL": "debug",
            "KUBECONFIG": "/x",
            "CIUIC_ALERT_RECEIVERS": '[{"name":"oncall","type":"slack","namespaces":["*"]}]',
            "CIUIC_ALERTS_DIR": "/y",
            "CIUIC_CHAOS_ALLOWED": "true",
            "CIUIC_JOB_NETWORK_POLICIES": "false",
            "CIUIC_WATCH_NAMESPACES": "team-a, team-b,team-a",
        }
    )
    assert [receiver.name for receiver in settings.receivers] == ["oncall"] and settings.alerts_dir == "/y"
    assert settings.chaos_allowed and not settings.job_network_policies
    assert settings.watch_namespaces == ("team-a", "team-b") and settings.kubeconfig == "/x"
    assert settings.release == "ml/ds" and settings.agent_server_ca_secret == "ds-agent-server-ca"
    assert settings.agent_server_url == "wss://ds.ml.svc:9443/v1/agent"
    assert (settings.metrics_port, settings.lease_seconds, settings.log_level) == (9090, 15.0, "DEBUG")
    named = read_from({"CIUIC_AGENT_SERVER_HOST": "10.88.0.1", "CIUIC_AGENT_SERVER_CA_SECRET": "mine"})
    assert named.agent_server_url == "wss://10.88.0.1:8443/v1/agent" and named.agent_server_ca_secret == "mine"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("CIUIC_AGENT_SERVER_PORT", "no"),
        ("CIUIC_CHAOS_ALLOWED", "yes"),
        ("CIUIC_AGENT_SERVER_PORT", "0"),
        ("CIUIC_METRICS_PORT", "70000"),
        ("CIUIC_LEASE_SECONDS", "1"),
        ("CIUIC_LEASE_SECONDS", "-30"),
        ("CIUIC_STALL_SECONDS", "inf"),
        ("CIUIC_WEBHOOK_PORT", "0"),
        ("CIUIC_MAX_FLAGGED_PERCENT", "101"),
        ("CIUIC_MAX_MOVING_PODS", "0"),
        ("CIUIC_QUEUE_NAMESPACES", "team-a,Team-B"),
        ("CIUIC_BAD_NODES", "all"),
        ("CIUIC_LOG_LEVEL", "LOUD"),
        ("CIUIC_ALERT_RECEIVERS", "oncall"),
    ],
)
def test_error_names_variable_value_and_remedy(name: str, value: str) -> None:
    with pytest.raises(SettingsError, match=f"^{name} is '?{value}'?; use ") as error:
        read_from({name: value})
    assert len(str(error.value)) < 200


@pytest.mark.parametrize(
    ("changes", "error"), [({"action": "Drain"}, "action"), ({"names": []}, "names"), ({"noticeSeconds": 5}, "Leave")]
)
def test_invalid_signal_row_stops_the_operator(changes: dict[str, object], error: str) -> None:
    row = {"source": "Taint", "names": ["x"], "action": "Move"} | changes
    with pytest.raises(SettingsError, match=f"CIUIC_NODE_SIGNALS .*}}: .*{error}"):
        read_from({"CIUIC_NODE_SIGNALS": json.dumps([row])})
