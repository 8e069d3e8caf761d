"""Test chart rendering. These tests need only Helm, which is installed with the local cluster."""

import json
import re
import subprocess
from typing import Any

import pytest
import yaml

from ciuic_api.names import LABEL_LEADER
from ciuic_operator.model.node_signals import Source, parse_signal_table
from tests.support import CHART, ROOT
from tests.support.node_signals import encode_presets
from tools.processes.api_server import binary

RECEIVER = {"name": "oncall", "type": "slack", "secretName": "robot", "namespaces": "{*}"}


def helm(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([binary("helm"), *arguments], capture_output=True, text=True)


def render(*settings: str, release: str = "deepseekjob", capabilities: str = "v1/Pod") -> list[dict[str, Any]]:
    """Render the chart.

    The CRDs are left out unless a setting asks for them, because parsing them takes most of the time.
    """
    values = [word for setting in ("crds.install=false", *settings) for word in ("--set", setting)]
    result = helm("template", release, str(CHART), "-n", "here", "--api-versions", capabilities, *values)
    assert result.returncode == 0, result.stderr
    return [document for document in yaml.load_all(result.stdout, yaml.CSafeLoader) if document]


def kinds(documents: list[dict[str, Any]]) -> set[str]:
    return {document["kind"] for document in documents}


def operator_container(documents: list[dict[str, Any]]) -> dict[str, Any]:
    (deployment,) = [document for document in documents if document["kind"] == "Deployment"]
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    return dict(container)


def test_lint() -> None:
    result = helm("lint", "--strict", str(CHART))
    assert result.returncode == 0, result.stdout


def test_huge_pages_daemon_set_is_opt_in_and_separate_from_the_operator() -> None:
    assert "DaemonSet" not in kinds(render())
    documents = {document["kind"]: document for document in render("transparentHugePages.defrag=defer+madvise")}
    pod = documents["DaemonSet"]["spec"]["template"]
    assert pod["spec"]["containers"][0]["args"][-2:] == ["--enabled=", "--defrag=defer+madvise"]
    assert not documents["Service"]["spec"]["selector"].items() <= pod["metadata"]["labels"].items()


def test_uninstall_keeps_crd_and_policies() -> None:
    """Jobs outlive the operator, so their definition and its rules do."""
    kept = {
        document["kind"]
        for document in render("crds.install=true")
        if document["metadata"].get("annotations", {}).get("helm.sh/resource-policy") == "keep"
    }
    assert kept == {
        "CustomResourceDefinition",
        "ClusterRole",
        "ValidatingAdmissionPolicy",
        "ValidatingAdmissionPolicyBinding",
    }


def test_chart_without_values_pulls_nothing_and_says_what_to_set() -> None:
    result = helm("install", "deepseekjob", str(CHART), "--dry-run=client", "--set", "crds.install=false")
    manifest, _, notes = result.stdout.partition("NOTES:")
    images = re.findall(r"(\S+)/deepseek[\w-]+:\d", manifest + (ROOT / "deploy/install.yaml").read_text())
    assert images and all(registry.endswith(".invalid") for registry in images), result.stderr
    assert "--set image.repository=" in notes


def test_conventional_values_reach_the_objects() -> None:
    documents = render(
        "fullnameOverride=trainer,commonLabels.team=ml,podLabels.team=infra,hostNetwork=true,webhook.port=9443",
        "podSecurityContext.runAsUser=1000,securityContext.readOnlyRootFilesystem=false,requireQueueIn={a,b}",
        "extraVolumes[0].name=ca,extraVolumes[0].configMap.name=ca",
        "extraVolumeMounts[0].name=ca,extraVolumeMounts[0].mountPath=/etc/ca",
    )
    (deployment,) = [document for document in documents if document["kind"] == "Deployment"]
    pod = deployment["spec"]["template"]
    container = operator_container(documents)
    assert (deployment["metadata"]["name"], deployment["metadata"]["labels"]["team"]) == ("trainer", "ml")
    assert pod["metadata"]["labels"]["team"] == "infra" and pod["spec"]["hostNetwork"]
    assert pod["spec"]["securityContext"].items() >= {"runAsUser": 1000, "runAsNonRoot": True}.items()
    assert container["securityContext"].items() >= {"readOnlyRootFilesystem": False}.items()
    assert pod["spec"]["volumes"][-1]["name"] == container["volumeMounts"][-1]["name"] == "ca"
    assert {"name": "CIUIC_QUEUE_NAMESPACES", "value": "a,b"} in container["env"]
    assert "choose another port" in helm("template", "a", str(CHART), "--set", "hostNetwork=true").stderr


def test_digest_subchart_switch_and_pod_labels_are_supported() -> None:
    """The chart accepts an image digest, a parent chart's `enabled` value and overridden pod labels."""
    digest = f"sha256:{'0' * 64}"
    values = (f"image.digest={digest}", "enabled=true", "podLabels.sidecar\\.istio\\.io/inject=yes")
    documents = render(*values, release="of-2024")
    (deployment,) = [document for document in documents if document["kind"] == "Deployment"]
    assert operator_container(documents)["image"] == f"set-image-repository.invalid/deepseekjob-operator@{digest}"
    labels = deployment["spec"]["template"]["metadata"]["labels"]
    assert labels["app.kubernetes.io/instance"] == "of-2024" and labels["sidecar.istio.io/inject"] == "yes"
    assert all(isinstance(item.get("value", ""), str) for item in operator_container(documents)["env"])


def test_openshift_chooses_the_user() -> None:
    def context(capabilities: str) -> set[str]:
        documents = render(capabilities=capabilities)
        (deployment,) = [document for document in documents if document["kind"] == "Deployment"]
        return {*deployment["spec"]["template"]["spec"]["securityContext"]}

    users = {"runAsUser", "runAsGroup", "fsGroup"}
    assert context("security.openshift.io/v1") == context("v1/Pod") - users != context("v1/Pod")


def test_operator_tolerates_lost_nodes_for_ten_seconds() -> None:
    taints = {"node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"}
    for values in ((), ("tolerations[0].key=mine",)):
        (deployment,) = [document for document in render(*values) if document["kind"] == "Deployment"]
        tolerations = deployment["spec"]["template"]["spec"]["tolerations"]
        assert {t["key"] for t in tolerations if t.get("tolerationSeconds") == 10} == taints
        assert len(tolerations) == 2 + len(values)


def test_chaos_is_disabled_by_default() -> None:
    def render_env(*values: str) -> dict[str, str]:
        return {item["name"]: item.get("value", "") for item in operator_container(render(*values))["env"]}

    mirrored = render_env("image.repository=corp:5000/ml/operator,image.tag=dev")
    assert mirrored["CIUIC_AGENT_IMAGE"] == "corp:5000/ml/deepseekjob-agent:dev"
    assert render_env("agentImage=mine:2")["CIUIC_AGENT_IMAGE"] == "mine:2"
    assert render_env()["CIUIC_TRAINER_IMAGE"] == ""
    assert render_env("trainerImage=mine:1")["CIUIC_TRAINER_IMAGE"] == "mine:1"
    assert "CIUIC_CHAOS_ALLOWED" not in render_env()
    assert render_env("chaos.allowed=true")["CIUIC_CHAOS_ALLOWED"] == "true"


def test_optional_resources_can_be_disabled() -> None:
    assert "CustomResourceDefinition" not in kinds(render("crds.install=false"))
    assert not {kind for kind in kinds(render("policies.install=false")) if "Admission" in kind}
    roles = [d for d in render("rbac.aggregate=false,rbac.readerGroups=null") if d["kind"] == "ClusterRole"]
    assert [role["metadata"]["name"] for role in roles] == ["here.deepseekjob.jobs", "here.deepseekjob"]


def test_disabled_webhook_leaves_no_port_or_permission() -> None:
    assert "MutatingWebhookConfiguration" in kinds(render())
    assert "webhook" not in json.dumps(render("webhook.enabled=false")).lower()


def test_values_reach_the_operator() -> None:
    container = operator_container(
        render("image.tag=dev", "agentServer.port=9443", "metrics.port=9090", "logLevel=DEBUG", "extraEnv.NO_PROXY=all")
    )
    env = {entry["name"]: entry.get("value") for entry in container["env"]}
    assert container["image"].endswith("/deepseekjob-operator:dev") and container["imagePullPolicy"] == "IfNotPresent"
    assert env["CIUIC_AGENT_SERVER_PORT"] == "9443" and env["CIUIC_METRICS_PORT"] == "9090"
    assert env["CIUIC_LOG_LEVEL"] == "DEBUG" and env["NO_PROXY"] == "all"
    assert {port["name"]: port["containerPort"] for port in container["ports"]} == {
        "agent-server": 9443,
        "webhook": 10250,
        "metrics": 9090,
    }


def test_receiver_secrets_are_mounted_as_files() -> None:
    documents = render(*(f"alerts.receivers[0].{key}={value}" for key, value in RECEIVER.items()))
    (deployment,) = [document for document in documents if document["kind"] == "Deployment"]
    container = operator_container(documents)
    env = {entry["name"]: entry.get("value") for entry in container["env"]}
    assert json.loads(env["CIUIC_ALERT_RECEIVERS"]) == [
        {"name": "oncall", "type": "slack", "language": "en", "namespaces": ["*"]}
    ]
    (mount,) = [mount for mount in container["volumeMounts"] if mount["name"] == "alerts-oncall"]
    assert mount["mountPath"] == f"{env['CIUIC_ALERTS_DIR']}/oncall" and mount["readOnly"]
    (volume,) = [v for v in deployment["spec"]["template"]["spec"]["volumes"] if v["name"] == "alerts-oncall"]
    assert volume["secret"]["secretName"] == "robot"
    assert volume["secret"]["optional"], "a missing Secret must not prevent the operator from starting"
    assert "robot" not in json.dumps(env), "secrets are files, never environment"
    assert "CIUIC_ALERT_RECEIVERS" not in json.dumps(render("alerts=null"))


@pytest.mark.parametrize(
    ("release", "setting", "message"),
    [
        (
            "deepseekjob",
            "agentServer.port=8080",
            "agentServer.port and metrics.port are both 8080; use different ports",
        ),
        ("deepseekjob", "image.repository=registry.corp:5000/ml/operator:0.1.0", "write its tag as image.tag"),
        (
            "deepseekjob",
            "webhook.port=8443",
            "webhook.port is 8443, which agentServer.port or metrics.port already uses",
        ),
        ("deepseekjob", "metrics=null", "metrics"),
        ("team.prod", "podLabels=null", "choose a name that begins with a letter and has no dot"),
        ("2024", "podLabels=null --kube-version=1.35", "choose a name that begins with a letter and has no dot"),
        ("2024", "podLabels=null --kube-version=1.36", ""),
        ("deepseekjob", "podLabels=null,serviceAccount=null,image.repository=registry.corp:5000/ml/operator", ""),
    ],
)
def test_unusable_values_are_rejected(release: str, setting: str, message: str) -> None:
    result = helm("template", release, str(CHART), "--set", *setting.split())
    assert (result.returncode != 0) == bool(message) and message in result.stderr, result.stderr


def test_receiver_namespaces_reach_the_operator() -> None:
    values = RECEIVER | {"namespaces": "{team-a,ml-*}", "language": "zh"}
    container = operator_container(render(*(f"alerts.receivers[0].{key}={value}" for key, value in values.items())))
    env = {entry["name"]: entry.get("value") for entry in container["env"]}
    (receiver,) = json.loads(env["CIUIC_ALERT_RECEIVERS"])
    assert (receiver["namespaces"], receiver["language"]) == (["team-a", "ml-*"], "zh")


def test_receiver_without_namespaces_is_rejected() -> None:
    receivers = json.dumps([{"name": "oncall", "type": "slack", "secretName": "robot"}])
    result = helm("template", "deepseekjob", str(CHART), "--set-json", f"alerts.receivers={receivers}")
    assert result.returncode != 0 and "oncall has no namespaces" in result.stderr


def test_duplicate_receiver_names_are_rejected() -> None:
    twice = [f"alerts.receivers[{n}].{key}={value}" for n in (0, 1) for key, value in RECEIVER.items()]
    result = helm("template", "deepseekjob", str(CHART), "--set", ",".join(twice))
    assert result.returncode != 0 and "two receivers named oncall" in result.stderr


def test_standby_replica_gets_a_disruption_budget_and_no_traffic() -> None:
    assert not {"PodDisruptionBudget", "NetworkPolicy"} & kinds(render())
    by_kind = {document["kind"]: document["spec"] for document in render("replicaCount=2") if "spec" in document}
    assert (by_kind["Deployment"]["replicas"], by_kind["PodDisruptionBudget"]["minAvailable"]) == (2, 1)
    assert by_kind["Service"]["selector"][LABEL_LEADER] == "true"


def test_metrics_port_is_closed_if_no_peer_may_read_it() -> None:
    documents = render("networkPolicy.operator.enabled=true", "networkPolicy.operator.metricsFrom=null")
    (policy,) = [document for document in documents if document["kind"] == "NetworkPolicy"]
    assert [rule["ports"] for rule in policy["spec"]["ingress"]] == [[{"port": 8443}], [{"port": 10250}]]


def test_agent_server_address_matches_its_service() -> None:
    documents = render(release="other")
    env = {entry["name"]: entry.get("value") for entry in operator_container(documents)["env"]}
    (service,) = [document for document in documents if document["kind"] == "Service"]
    assert env["CIUIC_AGENT_SERVER_HOST"] == f"{service['metadata']['name']}.here.svc"
    assert str(service["spec"]["ports"][0]["port"]) == env["CIUIC_AGENT_SERVER_PORT"]


def test_two_releases_share_no_object() -> None:
    """Object names differ even in kube-system. Only one release installs the CRD, policies and webhook."""

    def names(release: str) -> set[tuple[str, str, str]]:
        documents = render("policies.install=false", "webhook.enabled=false", release=release)
        return {(d["kind"], d["metadata"].get("namespace", ""), d["metadata"]["name"]) for d in documents}

    assert not names("deepseekjob") & names("second")


@pytest.mark.parametrize(
    ("setting", "named"),
    [
        ("imagee.tag=dev", "imagee"),
        ("agentServer.port=443", "agentServer/port"),
        ("logLevel=LOUD", "logLevel"),
        ("crds.install=perhaps", "crds/install"),
        ("image.pullPolicy=Sometimes", "image/pullPolicy"),
        ("alerts.receivers[0].name=oncall", "alerts/receivers/0"),
        ("alerts.receivers[0].name=On Call", "alerts/receivers/0/name"),
        ("alerts.receivers[0].type=irc", "alerts/receivers/0/type"),
    ],
)
def test_schema_error_names_the_invalid_value(setting: str, named: str) -> None:
    result = helm("template", "deepseekjob", str(CHART), "--set", setting)
    assert result.returncode != 0 and named in result.stderr


def test_node_signals_reach_the_operator_and_only_ascend_needs_config_maps() -> None:
    row = "nodeHealth.signals[0]"
    own = (f"{row}.source=Taint", f"{row}.names={{x}}", f"{row}.action=Leave", f"{row}.noticeSeconds=60")
    documents = render("nodeHealth.presets.ascend=true", *own)
    environment = {entry["name"]: entry.get("value") for entry in operator_container(documents)["env"]}
    first, *presets = json.loads(environment["CIUIC_NODE_SIGNALS"])
    assert first["names"] == ["x"] and presets == json.loads(encode_presets())
    assert parse_signal_table(environment["CIUIC_NODE_SIGNALS"]).uses(Source.ASCEND)
    assert "configmaps" in json.dumps([document for document in documents if document["kind"] == "Role"])


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"presets": {"nvsentinal": True}}, "nodeHealth.presets.nvsentinal is not a preset; use ack, "),
        ({"signals": [{"action": "Drain"}]}, "Avoid"),
        ({"signals": [{"values": ["false"]}]}, 'nodeHealth.signals[0].values contains "false"'),
        ({"signals": [{"noticeSeconds": 30}]}, "use Leave or remove it"),
    ],
)
def test_invalid_node_signal_fails_the_installation(values: dict[str, Any], error: str) -> None:
    rows = [{"source": "Condition", "names": ["Broken"], "action": "Move"} | row for row in values.get("signals", ())]
    result = helm("template", str(CHART), "--set-json", f"nodeHealth={json.dumps(values | {'signals': rows})}")
    assert result.returncode != 0 and error in result.stderr
