"""Tests for reading the operator's settings from environment variables."""

import pytest

from ciuic_operator.connections.settings import Settings, SettingsError, from_environment


def test_an_empty_environment_has_all_defaults() -> None:
    assert from_environment({}) == Settings()
    assert from_environment({"CIUIC_AGENT_SERVER_PORT": ""}) == Settings()


def test_all_settings_are_read_from_the_environment() -> None:
    settings = from_environment(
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
        }
    )
    assert [receiver.name for receiver in settings.receivers] == ["oncall"] and settings.alerts_dir == "/y"
    assert settings.chaos_allowed
    assert settings.release == "ml/ds" and settings.agent_server_ca_secret == "ds-agent-server-ca"
    assert settings.agent_server_url == "wss://ds.ml.svc:9443/v1/agent"
    assert (settings.metrics_port, settings.lease_seconds, settings.log_level) == (9090, 15.0, "DEBUG")
    named = from_environment({"CIUIC_AGENT_SERVER_HOST": "10.88.0.1", "CIUIC_AGENT_SERVER_CA_SECRET": "mine"})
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
        ("CIUIC_LOG_LEVEL", "LOUD"),
        ("CIUIC_ALERT_RECEIVERS", "oncall"),
    ],
)
def test_error_names_variable_value_and_remedy(name: str, value: str) -> None:
    with pytest.raises(SettingsError, match=f"^{name} is '?{value}'?; use ") as error:
        from_environment({name: value})
    assert len(str(error.value)) < 200
