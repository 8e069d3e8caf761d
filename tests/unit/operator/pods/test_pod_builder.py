"""Tests for rank pod manifests and pod template merging.

To update the golden files, run `GOLDEN=write python -m pytest tests/unit/operator/pods/test_pod_builder.py`.
"""

import json
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ciuic_api import names
from ciuic_api.names import SPARE
from ciuic_api.spec.pod.merge import merge_template
from ciuic_api.spec.pod.security import build_restricted_context
from ciuic_api.status.job import ExcludedNode, ExclusionReason
from ciuic_api.wire import agent_config
from ciuic_operator.model.world import Job
from ciuic_operator.pods.agent import Platform
from ciuic_operator.pods.builder import build_rank_pod
from ciuic_operator.pods.sizing import memory_tier_bytes
from tests.support.builders import PLATFORM, UID, job, status

GOLDEN = Path(__file__).parent / "golden"

CASES: dict[str, dict[str, Any]] = {
    "tiny": {"checkpoint": {"path": "s3://ckpt/runs", "secretName": "s3", "s3": {"endpoint": "http://s3:7070"}}},
    "article": {
        "nodes": 8,
        "ranksPerNode": 8,
        "accelerator": "nvidia",
        "network": {
            "interface": "ib0",
            "rdma": {"mode": "SharedDevice", "resourceName": "rdma/hca", "networks": "ib-net"},
        },
        "memory": {"shm": "64Gi", "transparentHugePages": "Disabled"},
        "cache": {"medium": "HostPath", "path": "/mnt/nvme0/cache"},
    },
    "custom-script": {"command": ["python", "train.py"], "cache": {"medium": "EmptyDir", "size": "10Gi"}},
    "refined": {
        "podTemplate": {
            "metadata": {"annotations": {"sidecar.istio.io/inject": "true"}, "labels": {"team": "moe"}},
            "spec": {
                "nodeSelector": {"pool": "gpu"},
                "tolerations": [{"key": "gpu", "operator": "Exists"}],
                "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
                "containers": [
                    {
                        "name": "trainer",
                        "env": [{"name": "CIUIC_NODE_NAME", "value": "mine"}, {"name": "NCCL_DEBUG", "value": "WARN"}],
                        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
                        "resources": {"limits": {"memory": "2Gi"}},
                    },
                    {"name": "sidecar", "image": "logs:1"},
                ],
            },
        }
    },
}


def readable(pod: dict[str, Any]) -> dict[str, Any]:
    """Decode the agent configuration in a pod manifest, so that diffs are readable."""
    for container in pod["spec"]["containers"]:
        for entry in container.get("env", ()):
            if entry["name"] == agent_config.ENV:
                entry["value"] = json.loads(entry["value"])
    return pod


@pytest.mark.parametrize(
    ("limits", "gpus"),
    [
        ({"nvidia.com/mig-3g.40gb": 1}, None),
        ({"nvidia.com/hostdev": 8}, "1"),
        ({"nvidia.com/gpu": 8}, 8),
        ({"memory": "2Gi"}, "1"),
        (None, "1"),
    ],
)
def test_fractional_gpu_replaces_the_default_gpu_request(limits: dict[str, Any] | None, gpus: object) -> None:
    containers = [{"name": "trainer", "resources": {"limits": limits}}]
    pod = build_rank_pod(job(accelerator="nvidia", podTemplate={"spec": {"containers": containers}}), 0, 0, PLATFORM)
    assert pod["spec"]["containers"][0]["resources"]["limits"].get("nvidia.com/gpu") == gpus


@pytest.mark.parametrize("case", CASES)
def test_manifest_matches_golden_file(case: str) -> None:
    pod = readable(build_rank_pod(replace(job(**CASES[case]), agent_image="agent:1"), 1, 7, PLATFORM))
    text = json.dumps(pod, indent=1, sort_keys=True) + "\n"
    path = GOLDEN / f"{case}.json"
    if os.environ.get("GOLDEN") == "write":
        path.write_text(text)
    assert text == path.read_text()


def test_spare_differs_only_in_metadata_and_anti_affinity() -> None:
    spare = build_rank_pod(job(), SPARE, 7, PLATFORM)
    rank = build_rank_pod(job(), 1, 7, PLATFORM)
    assert spare["metadata"]["name"] == "tiny-extra-7" and spare["metadata"]["labels"]["ciuic.io/slot"] == "spare"
    assert build_rank_pod(job(watchdog={"spares": 1}), SPARE, 7, PLATFORM)["metadata"]["name"] == "tiny-spare-7"
    (term,) = spare["spec"].pop("affinity")["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    siblings = {"matchLabels": {"ciuic.io/job-uid": UID}}
    assert term["podAffinityTerm"] == {"labelSelector": siblings, "topologyKey": "kubernetes.io/hostname"}
    assert spare["spec"] == rank["spec"], "a spare must be able to replace any rank pod"


def environment(**fields: Any) -> dict[str, Any]:
    pod = build_rank_pod(job(**fields), 0, 0, PLATFORM)
    return {entry["name"]: entry for entry in pod["spec"]["containers"][0]["env"]}


@pytest.mark.parametrize(
    ("secret", "own", "hidden"),
    [
        (None, (), ()),
        ("s3", (), agent_config.STORE_KEYS),
        ("s3", ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), ("AWS_SESSION_TOKEN",)),
    ],
)
def test_script_keeps_its_own_s3_keys(secret: str | None, own: tuple[str, ...], hidden: tuple[str, ...]) -> None:
    template = {"spec": {"containers": [{"name": "trainer", "env": [{"name": name, "value": "x"} for name in own]}]}}
    spec = job(podTemplate=template, checkpoint={"path": "pvc://shared/runs", "secretName": secret})
    env = build_rank_pod(spec, 0, 0, PLATFORM)["spec"]["containers"][0]["env"]
    config = agent_config.decode(next(entry["value"] for entry in env if entry["name"] == agent_config.ENV))
    assert config.hidden_variables == hidden


def test_secret_backed_variables_are_marked_for_redaction() -> None:
    reference = {"secretKeyRef": {"name": "huggingface", "key": "token"}}
    env = [{"name": "TOKEN", "valueFrom": reference}, {"name": "PLAIN", "value": "text"}]
    secret = {"secretRef": {"name": "tracker", "optional": True}}
    sources = [{"configMapRef": {"name": "settings"}}, {**secret, "prefix": "WANDB_"}]
    template = {"spec": {"containers": [{"name": "trainer", "env": env, "envFrom": sources}]}}
    container = build_rank_pod(job(podTemplate=template), 0, 0, PLATFORM)["spec"]["containers"][0]
    marked = [entry for entry in container["env"] if entry["name"].startswith(agent_config.REDACT_ENV_PREFIX)]
    assert marked == [{"name": "CIUIC_REDACT_TOKEN", "valueFrom": reference}]
    assert container["envFrom"] == [*sources, {**secret, "prefix": "CIUIC_REDACT_1_"}]


def test_agent_is_told_where_the_users_secrets_are_mounted() -> None:
    sources = {
        "plain": {"secret": {"secretName": "tracker"}},
        "projected": {"projected": {"sources": [{"secret": {"name": "tracker"}}]}},
        "vault": {"csi": {"driver": "secrets-store.csi.k8s.io"}},
        "settings": {"projected": {"sources": [{"configMap": {"name": "settings"}}]}},
    }
    trainer = {"name": "trainer", "volumeMounts": [{"name": name, "mountPath": f"/{name}"} for name in sources]}
    volumes = [{"name": name, **source} for name, source in sources.items()]
    env = environment(
        checkpoint={"path": "s3://bucket/runs", "secretName": "store"},
        podTemplate={"spec": {"containers": [trainer], "volumes": volumes}},
    )
    assert agent_config.decode(env[agent_config.ENV]["value"]).secret_paths == ("/plain", "/projected", "/vault")


@pytest.mark.parametrize(("given", "seconds"), [(None, 30), (1, 30), (600, 300)])
def test_ranks_get_half_of_the_pod_grace_period(given: int | None, seconds: int) -> None:
    env = environment(podTemplate={"spec": {"terminationGracePeriodSeconds": given}})
    assert agent_config.decode(env[agent_config.ENV]["value"]).grace_seconds == seconds


def test_init_container_runs_first_and_adds_no_resources() -> None:
    trainer = {"name": "trainer", "resources": {"limits": {"cpu": "4", "memory": "2Gi"}}}
    init = [{"name": "download", "image": "mine:1"}, {"name": "ciuic-agent", "imagePullPolicy": "Always"}]
    template = {"spec": {"containers": [trainer], "initContainers": init, "securityContext": {"runAsUser": 0}}}
    spec = build_rank_pod(job(accelerator="nvidia", podTemplate=template), 0, 0, PLATFORM)["spec"]
    agent, download = spec["initContainers"]
    assert agent["resources"]["limits"] | {"nvidia.com/gpu": "1"} == spec["containers"][0]["resources"]["limits"]
    assert "nvidia.com/gpu" not in agent["resources"]["limits"]
    assert agent["imagePullPolicy"] == "Always" and download == init[0]
    assert not agent["securityContext"]["runAsNonRoot"], "the kubelet would refuse to start it as user 0"


def test_user_env_wins() -> None:
    env = environment(**CASES["refined"])
    assert env["CIUIC_NODE_NAME"] == {"name": "CIUIC_NODE_NAME", "value": "mine"}


def test_operator_labels_override_the_template() -> None:
    template = {"metadata": {"labels": {"ciuic.io/slot": "9"}}}
    assert build_rank_pod(job(podTemplate=template), 1, 7, PLATFORM)["metadata"]["labels"]["ciuic.io/slot"] == "1"


def test_pod_without_a_memory_tier_gets_exactly_its_memory() -> None:
    resources = {"requests": {"memory": "256Mi"}, "limits": {"memory": "656Mi"}}
    pod = build_rank_pod(job(training=None, checkpoint=None, command=["true"], resources=resources), 0, 0, PLATFORM)
    amounts = pod["spec"]["containers"][0]["resources"]
    assert (amounts["requests"]["memory"], amounts["limits"]["memory"]) == ("256Mi", "656Mi")


def test_memory_tier_is_added_to_the_limit() -> None:
    pod = build_rank_pod(job(**CASES["refined"]), 0, 0, PLATFORM)
    limit = int(pod["spec"]["containers"][0]["resources"]["limits"]["memory"])
    assert limit == 2 * 1024**3 + memory_tier_bytes(job())


@pytest.mark.parametrize(("model", "limited"), [({}, False), ({"preset": "DeepSeek-V2-Lite"}, True)])
def test_memory_tier_of_a_pretrained_model_has_a_limit_if_its_size_is_known(
    model: dict[str, Any], limited: bool
) -> None:
    fine_tuning = job(training={"steps": 1, "model": {"pretrained": "org/model", **model}, "data": {"path": "/data"}})
    volumes = {volume["name"]: volume for volume in build_rank_pod(fine_tuning, 0, 0, PLATFORM)["spec"]["volumes"]}
    assert ("sizeLimit" in volumes["memory-tier"]["emptyDir"]) is limited
    assert (memory_tier_bytes(fine_tuning) > 3 * 12 * 10**9 // 2) is limited


def test_script_gets_volumes_and_limits_for_automatic_saves() -> None:
    trainer = {
        "name": "trainer",
        "resources": {"limits": {"ephemeral-storage": "1Gi"}},
        "volumeMounts": [{"name": "work", "mountPath": "/work"}],
    }
    template = {"spec": {"containers": [trainer], "volumes": [{"name": "work", "emptyDir": {}}]}}
    script = job(command=["python", "x.py"], checkpoint={"path": "s3://ckpt/a"}, podTemplate=template)
    spec = build_rank_pod(script, 0, 0, PLATFORM)["spec"]
    volumes = {volume["name"]: volume.get("emptyDir") for volume in spec["volumes"]}
    assert (volumes["memory-tier"], volumes["ciuic-disk"]) == ({"medium": "Memory"}, {})
    config = agent_config.decode(spec["containers"][0]["env"][-1]["value"])
    assert (config.memory_peers, config.disk_limit_bytes) == (1, 2**30)
    assert {"/", "/work"} <= set(config.volume_limits) and "/dev/shm" not in config.volume_limits


def test_memory_tier_follows_the_trainable_parameters() -> None:
    training = {
        "steps": 1,
        "model": {"pretrained": "org/model", "preset": "DeepSeek-V2-Lite"},
        "data": {"path": "/data"},
    }
    assert memory_tier_bytes(job(training=training | {"lora": {}})) < memory_tier_bytes(job(training=training)) // 20


def test_memory_tier_includes_peer_replicas() -> None:
    def with_peers(nodes: int, **memory: Any) -> Job:
        return job(nodes=nodes, training={"steps": 100, "snapshots": {"peers": 1, **memory}})

    assert 3 * memory_tier_bytes(with_peers(2)) == 5 * memory_tier_bytes(job())
    assert memory_tier_bytes(with_peers(1)) == memory_tier_bytes(job(nodes=1)), "a single pod has no peer"


def test_merge_does_not_modify_its_inputs() -> None:
    base = {"a": {"b": 1}, "list": [1]}
    overrides = {"a": {"c": 2}, "list": [2]}
    assert merge_template(base, overrides) == {"a": {"b": 1, "c": 2}, "list": [2]}
    assert (base, overrides) == ({"a": {"b": 1}, "list": [1]}, {"a": {"c": 2}, "list": [2]})


def test_user_volume_replaces_the_default_volume() -> None:
    """A volume has one source."""
    claim = {"name": "cache", "persistentVolumeClaim": {"claimName": "fast"}}
    template = {"spec": {"volumes": [claim, {"name": "shm", "emptyDir": {"sizeLimit": "2Gi"}}]}}
    volumes = {
        item["name"]: item
        for item in build_rank_pod(job(podTemplate=template, cache={}), 0, 0, PLATFORM)["spec"]["volumes"]
    }
    assert volumes["cache"] == claim and volumes["shm"]["emptyDir"] == {"sizeLimit": "2Gi"}


def test_host_network_uses_cluster_dns() -> None:
    def policy(**spec: Any) -> str | None:
        result: str | None = build_rank_pod(job(podTemplate={"spec": spec}), 0, 0, PLATFORM)["spec"].get("dnsPolicy")
        return result

    assert policy(hostNetwork=True) == "ClusterFirstWithHostNet" and policy() is None
    assert policy(hostNetwork=True, dnsPolicy="None") == "None"


def test_capabilities_are_added() -> None:
    own = {"name": "trainer", "securityContext": {"capabilities": {"add": ["SYS_PTRACE"]}}}
    rdma = {"rdma": {"mode": "SharedDevice", "resourceName": "rdma/a"}}
    pod = build_rank_pod(job(network=rdma, podTemplate={"spec": {"containers": [own]}}), 0, 0, PLATFORM)
    assert pod["spec"]["containers"][0]["securityContext"]["capabilities"]["add"] == ["IPC_LOCK", "SYS_PTRACE"]


def test_a_second_network_needs_no_rdma() -> None:
    annotations = build_rank_pod(job(network={"rdma": {"networks": "macvlan"}}), 0, 0, PLATFORM)["metadata"][
        "annotations"
    ]
    assert annotations["k8s.v1.cni.cncf.io/networks"] == "macvlan"


def test_malformed_list_items_are_passed_to_the_api_server() -> None:
    """The API server's error is more useful to users than an exception during merging."""
    mount: dict[str, object] = {"name": "data"}
    volume: dict[str, object] = {"emptyDir": {}}
    template = {"spec": {"volumes": [volume, "x"], "containers": [{"name": "trainer", "volumeMounts": [mount]}]}}
    pod = build_rank_pod(job(podTemplate=template), 0, 0, PLATFORM)
    assert pod["spec"]["volumes"][-2:] == [volume, "x"]
    assert pod["spec"]["containers"][0]["volumeMounts"][-1] == mount


def test_null_template_values_are_ignored() -> None:
    template = {"spec": {"nodeSelector": None, "containers": [{"name": "trainer", "resources": {"limits": None}}]}}
    assert build_rank_pod(job(podTemplate=template), 0, 0, PLATFORM) == build_rank_pod(
        job(podTemplate={"spec": {"containers": [{"name": "trainer"}]}}), 0, 0, PLATFORM
    )


def test_excluded_nodes_are_added_to_every_selector_term() -> None:
    def terms(**fields: Any) -> list[dict[str, Any]]:
        pod = build_rank_pod(replace(job(**fields), avoid_nodes=("node7", "node9")), 0, 0, PLATFORM)
        required = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        result: list[dict[str, Any]] = required["nodeSelectorTerms"]
        return result

    exclusion = [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in ("node7", "node9")]
    assert terms() == [{"matchFields": exclusion}]
    zones = [[{"key": "zone", "operator": "In", "values": [zone]}] for zone in "ab"]
    given = {"nodeSelectorTerms": [{"matchExpressions": zone} for zone in zones]}
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": given}}
    template = {"spec": {"affinity": affinity}}
    assert terms(podTemplate=template) == [{"matchExpressions": zone, "matchFields": exclusion} for zone in zones]
    assert "affinity" not in build_rank_pod(job(), 0, 0, PLATFORM)["spec"]
    stray = {"metadata": {"annotations": {"ciuic.io/avoid-nodes": "node7"}}}
    assert (
        "ciuic.io/avoid-nodes" not in build_rank_pod(job(podTemplate=stray), 0, 0, PLATFORM)["metadata"]["annotations"]
    )


def test_node_exclusions_become_required_or_preferred_affinity() -> None:
    def affinity(required: bool, **fields: Any) -> dict[str, Any]:
        failed = ExcludedNode(
            reason=ExclusionReason.REPEATED_FAILURES,
            node="node8",
            message="",
            until="2026-12-01T12:00:00Z",
            required=required,
        )
        body = build_rank_pod(
            replace(job(status(excluded_nodes=(failed,)), **fields), avoid_nodes=("node7",)), 0, 0, PLATFORM
        )
        result: dict[str, Any] = body["spec"]["affinity"]["nodeAffinity"]
        return result | {"annotation": body["metadata"]["annotations"]["ciuic.io/avoid-nodes"]}

    def exclusion(*nodes: str) -> dict[str, Any]:
        return {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in nodes]}

    required, preferred = (f"{word}DuringSchedulingIgnoredDuringExecution" for word in ("required", "preferred"))
    assert affinity(True) == {
        required: {"nodeSelectorTerms": [exclusion("node7", "node8")]},
        "annotation": "node7,node8",
    }
    given = {"weight": 1, "preference": exclusion("node1")}
    template = {"spec": {"affinity": {"nodeAffinity": {preferred: [given]}}}}
    assert affinity(False, podTemplate=template) == {
        required: {"nodeSelectorTerms": [exclusion("node7")]},
        preferred: [given, {"weight": 100, "preference": exclusion("node8")}],
        "annotation": "node7",
    }


def test_only_the_chart_allows_chaos() -> None:
    template = {"metadata": {"annotations": {"ciuic.io/chaos": "allowed"}}}

    def allowed(platform: Platform) -> tuple[Any, bool]:
        pod = build_rank_pod(job(podTemplate=template), 0, 0, platform)
        (trainer,) = pod["spec"]["containers"]
        (config,) = [item["value"] for item in trainer["env"] if item["name"] == agent_config.ENV]
        return pod["metadata"]["annotations"].get("ciuic.io/chaos"), agent_config.decode(config).chaos

    assert allowed(PLATFORM) == (None, False)
    assert allowed(replace(PLATFORM, chaos=True)) == ("allowed", True)


@pytest.mark.parametrize(
    ("resources", "expected"),
    [
        ({}, {"requests": {"memory": "1000"}}),
        ({"requests": {"cpu": "1"}}, {"requests": {"cpu": "1", "memory": "1000"}}),
        ({"requests": {"memory": "2k"}}, {"requests": {"memory": "3000"}}),
        ({"limits": {"memory": "2k"}}, {"limits": {"memory": "3000"}}),
    ],
)
def test_memory_tier_is_always_requested(resources: dict[str, Any], expected: dict[str, Any]) -> None:
    template = {"spec": {"containers": [{"name": "trainer", "resources": resources}]}}
    pod = build_rank_pod(
        job(podTemplate=template, training={"steps": 100, "snapshots": {"sizeLimit": "1k"}}), 0, 0, PLATFORM
    )
    assert pod["spec"]["containers"][0]["resources"] == expected


@pytest.mark.parametrize("volumes", [[], [{"name": "data", "persistentVolumeClaim": {"claimName": "shared"}}]])
def test_checkpoint_claim_is_listed_once_and_mounted(volumes: list[dict[str, Any]]) -> None:
    checkpoint = {"path": "pvc://shared/ckpts/", "run": "a", "transferConcurrency": 5}
    spec = build_rank_pod(job(checkpoint=checkpoint, podTemplate={"spec": {"volumes": volumes}}), 0, 1, PLATFORM)[
        "spec"
    ]
    (name,) = (volume["name"] for volume in spec["volumes"] if "persistentVolumeClaim" in volume)
    trainer = spec["containers"][0]
    path = agent_config.STORE_VOLUME_PATH
    assert {"name": name, "mountPath": path} in trainer["volumeMounts"]
    (config,) = (agent_config.decode(entry["value"]) for entry in trainer["env"] if entry["name"] == agent_config.ENV)
    assert config.store == agent_config.StoreConfig(bucket="shared", prefix="ckpts/a", directory=path, concurrency=5)


def test_pods_inherit_job_labels_except_those_of_other_controllers() -> None:
    inherited = {"team": "moe", "app.kubernetes.io/name": "sft", "notciuic.io/x": "1"}
    excluded = (
        "kueue.x-k8s.io/queue-name",
        "scheduling.volcano.sh/x",
        "app.kubernetes.io/instance",
        "ciuic.io/watchdog",
    )
    template = {"metadata": {"labels": {"tier": "template"}}}
    labels = inherited | dict.fromkeys(excluded, "x") | {"tier": "job", "ciuic.io/slot": "7"}
    result = build_rank_pod(replace(job(podTemplate=template), labels=labels), 0, 0, PLATFORM)["metadata"]["labels"]
    assert result.items() >= (inherited | {"tier": "template", "ciuic.io/slot": "0"}).items()
    assert not set(excluded) & set(result)


def build_trainer(is_trainer_repository: bool, pod_context: dict[str, Any], **container: Any) -> dict[str, Any]:
    template = {"spec": {"securityContext": pod_context, "containers": [{"name": "trainer", **container}]}}
    built = replace(job(podTemplate=template), is_trainer_repository=is_trainer_repository)
    return dict(build_rank_pod(built, 0, 0, PLATFORM)["spec"]["containers"][0])


@pytest.mark.parametrize(
    ("is_trainer_repository", "pod_context", "expected"),
    [
        (True, {}, build_restricted_context(read_only=True)),
        (True, {"runAsUser": 0}, None),
        (False, {}, None),
        (False, {"runAsUser": 1000}, build_restricted_context()),
    ],
)
def test_trainer_is_restricted_unless_it_may_need_root(
    is_trainer_repository: bool, pod_context: dict[str, Any], expected: dict[str, Any] | None
) -> None:
    assert build_trainer(is_trainer_repository, pod_context).get("securityContext") == expected


def test_security_defaults_do_not_override_the_template() -> None:
    assert "seccompProfile" not in build_trainer(True, {"seccompProfile": {"type": "Unconfined"}})["securityContext"]
    assert build_trainer(True, {}, securityContext={"privileged": True})["securityContext"] == {"privileged": True}


def test_read_only_root_gets_writable_temporary_and_cache_directories() -> None:
    context = {"readOnlyRootFilesystem": True}
    trainer = build_trainer(False, {}, securityContext=context)
    assert {"name": "ciuic-scratch", "mountPath": "/tmp"} in trainer["volumeMounts"]
    assert {"name": "XDG_CACHE_HOME", "value": "/tmp/.cache"} in trainer["env"]
    own = build_trainer(False, {}, securityContext=context, volumeMounts=[{"name": "own", "mountPath": "/tmp"}])
    assert [mount["name"] for mount in own["volumeMounts"] if mount["mountPath"] == "/tmp"] == ["own"]


@pytest.mark.parametrize(
    ("is_read_only", "directory", "is_mounted"),
    [
        (True, "/output", True),
        (True, "/database", True),
        (True, "/tmp/out", False),
        (True, "/data/out", False),
        (False, "/output", False),
    ],
)
def test_checkpoint_directory_is_writable_on_a_read_only_root(
    is_read_only: bool, directory: str, is_mounted: bool
) -> None:
    container = {"name": "trainer", "volumeMounts": [{"name": "data", "mountPath": "/data/"}]}
    template = {"spec": {"containers": [container], "volumes": [{"name": "data", "emptyDir": {}}]}}
    checkpoint = {"path": "s3://bucket/runs", "directory": directory}
    script = job(training=None, command=["python", "train.py"], checkpoint=checkpoint, podTemplate=template)
    pod = build_rank_pod(replace(script, is_trainer_repository=is_read_only), 0, 0, PLATFORM)["spec"]
    assert ({"name": "ciuic-output", "mountPath": directory} in pod["containers"][0]["volumeMounts"]) is is_mounted
    assert ({"name": "ciuic-output", "emptyDir": {}} in pod["volumes"]) is is_mounted


SHM_USER = {"name": "loader", "image": "loader", "volumeMounts": [{"name": "shm", "mountPath": "/dev/shm"}]}


@pytest.mark.parametrize(
    ("template", "is_private"),
    [
        ({}, True),
        ({"initContainers": [SHM_USER]}, True),
        ({"initContainers": [SHM_USER | {"restartPolicy": "Always"}]}, False),
        ({"containers": [{"name": "trainer"}, SHM_USER]}, False),
        ({"volumes": [{"name": "shm", "hostPath": {"path": "/dev/shm"}}]}, False),
        (
            {
                "volumes": [{"name": "host", "hostPath": {"path": "/dev/shm"}}],
                "containers": [{"name": "trainer", "volumeMounts": [{"name": "host", "mountPath": "/dev/shm"}]}],
            },
            False,
        ),
    ],
)
def test_only_private_shared_memory_is_cleaned(template: dict[str, Any], is_private: bool) -> None:
    spec = build_rank_pod(job(podTemplate={"spec": template}), 0, 0, PLATFORM)["spec"]
    config = agent_config.decode(spec["containers"][0]["env"][-1]["value"])
    assert config.private_shm_directory == ("/dev/shm" if is_private else None)


def test_annotations_show_the_interface_rdma_and_huge_pages() -> None:
    rdma = {"mode": "SharedDevice", "resourceName": "rdma/hca", "require": True}
    tuned = job(
        accelerator="nvidia", network={"interface": "ib0", "rdma": rdma}, memory={"transparentHugePages": "Disabled"}
    )
    annotations = build_rank_pod(tuned, 0, 0, PLATFORM)["metadata"]["annotations"]
    assert annotations[names.ANNOTATION_INTERFACE] == "ib0 (the agent sets NCCL_SOCKET_IFNAME and GLOO_SOCKET_IFNAME)"
    assert annotations[names.ANNOTATION_RDMA] == "SharedDevice (1 x rdma/hca, required)"
    assert annotations[names.ANNOTATION_HUGE_PAGES].startswith("Disabled")


OWN_SHM = {
    "volumes": [{"name": "dshm", "emptyDir": {"medium": "Memory", "sizeLimit": "3Gi"}}],
    "containers": [{"name": "trainer", "volumeMounts": [{"name": "dshm", "mountPath": "/dev/shm/"}]}],
}


@pytest.mark.parametrize(
    ("fields", "size", "remedy"),
    [
        ({}, None, "limits.memory"),
        ({"memory": {"shm": "2Gi"}}, "2Gi", "memory.shm"),
        ({"podTemplate": {"spec": OWN_SHM}}, "3Gi", "podTemplate"),
    ],
)
def test_shared_memory_has_only_the_limit_that_the_job_sets(fields: dict[str, Any], size: str, remedy: str) -> None:
    spec = build_rank_pod(job(**fields), 0, 0, PLATFORM)["spec"]
    (name,) = [mount["name"] for mount in spec["containers"][0]["volumeMounts"] if "/dev/shm" in mount["mountPath"]]
    (source,) = [volume["emptyDir"] for volume in spec["volumes"] if volume["name"] == name]
    limit = agent_config.decode(spec["containers"][0]["env"][-1]["value"]).shm_limit
    assert (source["medium"], source.get("sizeLimit")) == ("Memory", size) and limit and remedy in limit.remedy
