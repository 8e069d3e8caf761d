"""Checks that the chart's roles grant exactly the permissions that the operator needs."""

from collections.abc import Iterable
from typing import Any

import yaml

from ciuic_api.names import LEASE_NAME, LEASE_NAMESPACE
from tests.support import ROOT
from tools.processes.operator_permissions import RULES

DOCUMENTS = [d for d in yaml.safe_load_all((ROOT / "deploy/install.yaml").read_text()) if d]
OPERATOR = "deepseekjob"
CA_SECRET = "deepseekjob-agent-server-ca"

Permission = tuple[str, str, str, str, tuple[str, ...]]
"""An RBAC permission, as (scope, API group, resource, verb, resource names)."""


def bound_roles() -> Iterable[tuple[str, dict[str, Any]]]:
    """Yield the scope and definition of each role that is bound to the operator's ServiceAccount."""
    for binding in DOCUMENTS:
        if not binding["kind"].endswith("RoleBinding") or binding["metadata"]["name"].endswith("-reader"):
            continue
        assert binding["subjects"] == [{"kind": "ServiceAccount", "name": OPERATOR, "namespace": "deepseekjob-system"}]
        namespace = binding["metadata"].get("namespace", "")
        (role,) = [
            document
            for document in DOCUMENTS
            if document["kind"] == binding["roleRef"]["kind"]
            and document["metadata"]["name"] == binding["roleRef"]["name"]
            and document["metadata"].get("namespace", "") == namespace
        ]
        yield {"": "cluster", "kube-system": "lease", "deepseekjob-system": "release"}[namespace], role


def granted() -> set[Permission]:
    return {
        (scope, group, resource, verb, tuple(rule.get("resourceNames", ())))
        for scope, role in bound_roles()
        for rule in role["rules"]
        for group in rule["apiGroups"]
        for resource in rule["resources"]
        for verb in rule["verbs"]
    }


def needed() -> set[Permission]:
    return {
        (
            rule.scope,
            rule.group,
            rule.resource,
            verb,
            tuple(name.replace("<release>", OPERATOR) for name in rule.names),
        )
        for rule in RULES
        if not rule.optional
        for verb in rule.verbs
    }


def test_roles_cover_the_calls() -> None:
    assert needed() - granted() == set()


def test_roles_grant_nothing_more() -> None:
    assert granted() - needed() == set()


def test_role_and_deployment_name_the_same_ca_secret() -> None:
    (deployment,) = [d for d in DOCUMENTS if d["kind"] == "Deployment"]
    env = {e["name"]: e.get("value") for e in deployment["spec"]["template"]["spec"]["containers"][0]["env"]}
    assert env["CIUIC_AGENT_SERVER_CA_SECRET"] == CA_SECRET


def test_all_users_may_only_read_classes() -> None:
    role, _ = [d for d in DOCUMENTS if d["metadata"]["name"].endswith(".class-reader")]
    assert [(rule["resources"], rule["verbs"]) for rule in role["rules"]] == [
        (["deepseekjobclasses"], ["get", "list", "watch"])
    ]


def test_all_users_may_only_read_the_lease() -> None:
    role, binding = [d for d in DOCUMENTS if d["metadata"]["name"].endswith(".lease-reader")]
    assert [subject["name"] for subject in binding["subjects"]] == ["system:authenticated"]
    assert binding["roleRef"]["name"] == role["metadata"]["name"] and role["metadata"]["namespace"] == LEASE_NAMESPACE
    assert [(rule["resourceNames"], rule["verbs"]) for rule in role["rules"]] == [([LEASE_NAME], ["get"])]
