"""The training program of the comparison, its inputs and its log of steps."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import save_file

from benchmarks.comparison.results import Step
from benchmarks.compatibility.inputs import write_tokenizer
from tests.support import environments
from tests.support.cluster.training_nodes import FIRST_NODE, IMAGE

SHARED = Path("/var/tmp/deepseekjob-comparison")
"""The volume that all pods share. It has the same path on the host."""
MODEL = SHARED / "model"
SHARED_OUTPUT = SHARED / "output"
STEP_LOGS = SHARED / "steps"
TURNS = SHARED / "turns"
WAIT_SECONDS = 0.75
WIDTH = 32
POSITIONS = 2**23 // 3
"""The table of position embeddings and its two moments have 1 GiB. It is frozen and a step reads few of its rows, so
steps stay cheap."""
POD_LABELS = {"app": "comparison"}
PLACEMENT = {
    "nodeAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": {
            "nodeSelectorTerms": [
                {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "NotIn", "values": [FIRST_NODE]}]}
            ]
        }
    },
    "podAntiAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": [
            {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": POD_LABELS}}
        ]
    },
}
"""Each pod has a node to itself, as it would with eight GPUs. The first node runs the controllers."""


def write_model(directory: Path) -> None:
    """Write a randomly initialized OPT model with one layer."""
    vocabulary_size = write_tokenizer(directory)
    config = {
        "architectures": ["OPTForCausalLM"],
        "model_type": "opt",
        "vocab_size": vocabulary_size,
        "max_position_embeddings": POSITIONS,
        "hidden_size": WIDTH,
        "ffn_dim": WIDTH,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "enable_bias": False,
        "layer_norm_elementwise_affine": False,
    }
    shapes = {"embed_tokens": (vocabulary_size, WIDTH), "embed_positions": (POSITIONS + 2, WIDTH)}
    shapes |= {f"layers.0.self_attn.{name}_proj": (WIDTH, WIDTH) for name in ("q", "k", "v", "out")}
    shapes |= {f"layers.0.{name}": (WIDTH, WIDTH) for name in ("fc1", "fc2")}
    rng = np.random.default_rng(0)
    weights = {f"model.decoder.{name}.weight": rng.random(shape, np.float32) - 0.5 for name, shape in shapes.items()}
    save_file(weights, directory / "model.safetensors", {"format": "pt"})
    (directory / "config.json").write_text(json.dumps(config))


def prepare_volume() -> None:
    """Write the inputs if they are missing, and remove the results of the last run."""
    for directory in (SHARED_OUTPUT, STEP_LOGS, TURNS):
        shutil.rmtree(directory, ignore_errors=True)
    if not (MODEL / "config.json").exists():
        shutil.rmtree(MODEL, ignore_errors=True)
        SHARED.mkdir(exist_ok=True)
        write_model(MODEL)
    (SHARED / "train.txt").write_text("".join(f"{number} + 1 = {number + 1}\n" for number in range(20_000)))
    shutil.copy(Path(__file__).with_name("run_clm.py"), SHARED)
    shutil.copytree(Path(__file__).parent, SHARED / "benchmarks/comparison", dirs_exist_ok=True)
    STEP_LOGS.mkdir()
    TURNS.mkdir()


def build_arguments(**settings: object) -> list[str]:
    """Return the script and its arguments, which follow the launcher and its options."""
    settings |= {
        "model_name_or_path": MODEL,
        "frozen_module": "model.decoder.embed_positions",
        "train_file": SHARED / "train.txt",
        "turn_directory": TURNS,
        "wait_seconds": WAIT_SECONDS,
        "per_device_train_batch_size": 32,
        "save_total_limit": 2,
        "use_cpu": True,
        "ddp_backend": "gloo",
        "ddp_find_unused_parameters": False,
        "disable_tqdm": True,
        "report_to": "none",
    }
    return [str(SHARED / "run_clm.py"), *(f"--{key}={value}" for key, value in settings.items())]


def build_pod_template(command: list[str], **variables: str) -> dict[str, Any]:
    """Return the template of a pod whose container has the program's environment and the shared volume."""
    address = {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}
    container = {"name": "trainer", "image": IMAGE, "imagePullPolicy": "Never", "command": command, "env": [address]}
    # The environment is below root's home directory.
    pod = {"containers": [container], "securityContext": {"runAsUser": 0}, "affinity": PLACEMENT}
    environments.activate(pod, environments.install("run-clm"))
    environments.mount(pod, "shared", SHARED)
    environments.set_variables(pod, OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1", HF_HOME=str(SHARED / "cache"), **variables)
    return {"metadata": {"labels": POD_LABELS}, "spec": pod}


def read_steps(log: Path) -> list[Step]:
    """Return the steps that a job has completed."""
    *lines, _incomplete = log.read_text().split("\n")
    entries = [line.split() for line in lines]
    return [Step(int(number), round(float(at) - float(entries[0][1]), 4)) for number, at in entries]
