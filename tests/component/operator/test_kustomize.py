"""With the component in deploy/kustomize, kubectl's Kustomize changes every image and name in a job."""

import json
import shutil
import subprocess

import yaml

from ciuic_api.spec.job import JobSpec
from tests.support import ROOT
from tools.processes.api_server import binary

NAME = {"name": "old"}
ENV = [
    {"name": "A", "valueFrom": {"configMapKeyRef": NAME | {"key": "a"}}},
    {"name": "B", "valueFrom": {"secretKeyRef": NAME | {"key": "a"}}},
]
CONTAINER = {"image": "sft:old", "env": ENV, "envFrom": [{"configMapRef": NAME}, {"secretRef": NAME}]}
POD = {
    "serviceAccountName": "old",
    "imagePullSecrets": [NAME],
    "initContainers": [{"name": "first", **CONTAINER}],
    "containers": [{"name": "sidecar", **CONTAINER}],
    "volumes": [
        {"name": "a", "configMap": NAME},
        {"name": "b", "secret": {"secretName": "old"}},
        {"name": "c", "projected": {"sources": [{"configMap": NAME}, {"secret": NAME}]}},
        {"name": "d", "persistentVolumeClaim": {"claimName": "old"}},
    ],
}
SPEC = {
    "nodes": 2,
    "className": "old",
    "image": "sft:old",
    "command": ["torchrun", "train.py"],
    "env": ENV,
    "checkpoint": {"path": "s3://my-bucket/ckpts", "secretName": "old"},
    "packageIndex": {"url": "https://pypi.example.com/simple", "secretName": "old"},
    "podTemplate": {"spec": POD},
}


def test_images_and_names_reach_the_job(tmp_path):
    JobSpec.model_validate(SPEC)
    objects = [
        {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": NAME, "spec": SPEC},
        {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJobClass", "metadata": NAME},
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": NAME},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": NAME},
    ]
    overlay = {
        "resources": ["objects.yaml"],
        "components": ["deepseekjob"],
        "namePrefix": "team-",
        "images": [{"name": "sft", "newTag": "new"}],
        "configMapGenerator": [NAME | {"literals": ["a=1"]}],
        "secretGenerator": [NAME | {"literals": ["a=2"]}],
    }
    shutil.copytree(ROOT / "deploy/kustomize", tmp_path / "deepseekjob")
    (tmp_path / "objects.yaml").write_text("\n---\n".join(map(json.dumps, objects)))
    (tmp_path / "kustomization.yaml").write_text(json.dumps(overlay))
    output = subprocess.check_output([binary("kubectl"), "kustomize", tmp_path], text=True)
    built = {item["kind"]: item for item in yaml.safe_load_all(output)}
    spec = built["DeepSeekJob"]["spec"]
    assert '"old"' not in json.dumps(spec) and "sft:old" not in json.dumps(spec)
    assert (spec["image"], spec["checkpoint"]["secretName"]) == ("sft:new", built["Secret"]["metadata"]["name"])
    assert spec["podTemplate"]["spec"]["volumes"][0]["configMap"]["name"] == built["ConfigMap"]["metadata"]["name"]
