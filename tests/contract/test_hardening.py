"""Checks the security settings and configuration of the operator's Deployment in install.yaml."""

from typing import Any

import yaml

from ciuic_operator.connections.settings import Settings
from tests.support import ROOT

DOCUMENTS: list[dict[str, Any]] = list(yaml.safe_load_all((ROOT / "deploy/install.yaml").read_text()))
(DEPLOYMENT,) = [document for document in DOCUMENTS if document["kind"] == "Deployment"]
POD: dict[str, Any] = DEPLOYMENT["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]


def test_deployment_runs_a_single_replica() -> None:
    assert DEPLOYMENT["spec"]["replicas"] == 1 and DEPLOYMENT["spec"]["strategy"] == {"type": "Recreate"}


def test_the_pod_passes_the_restricted_pod_security_standard() -> None:
    context = CONTAINER["securityContext"]
    assert POD["securityContext"]["runAsNonRoot"] is True and POD["securityContext"]["runAsUser"] == 65532
    assert POD["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert context["allowPrivilegeEscalation"] is False and context["capabilities"] == {"drop": ["ALL"]}
    assert not {"hostNetwork", "hostPID", "hostIPC", "shareProcessNamespace"} & set(POD)
    assert all(set(volume) <= {"name", "emptyDir"} for volume in POD["volumes"])


def test_the_root_file_system_is_read_only() -> None:
    assert CONTAINER["securityContext"]["readOnlyRootFilesystem"] is True
    assert [mount["mountPath"] for mount in CONTAINER["volumeMounts"]] == ["/tmp"]


def test_probes_use_the_metrics_port() -> None:
    ports = {port["name"] for port in CONTAINER["ports"]}
    for probe, path in (("livenessProbe", "/healthz"), ("readinessProbe", "/readyz")):
        assert CONTAINER[probe]["httpGet"] == {"path": path, "port": "metrics"} and "metrics" in ports


def test_image_tag_is_pinned() -> None:
    assert CONTAINER["imagePullPolicy"] == "IfNotPresent"
    assert CONTAINER["image"].rpartition(":")[2] not in ("", "latest", "dev")


def test_operator_reads_every_variable_that_the_chart_sets() -> None:
    variables = {field.alias for field in Settings.model_fields.values()}
    assert {entry["name"] for entry in CONTAINER["env"]} <= variables
