"""The training program of the comparison, its inputs on the shared volume, and its log of steps."""

import json
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import save_file

from benchmarks.compatibility.inputs import write_tokenizer
from tests.support import environments
from tests.support.cluster.training_nodes import IMAGE

SHARED = Path("/var/tmp/deepseekjob-comparison")
"""The volume that all pods share. It has the same path on the host."""
MODEL = SHARED / "model"
OUTPUT = SHARED / "output"
METRICS = SHARED / "metrics"
SAVE_STEPS = 180
"""The script saves after its first step, and then at each multiple of this."""
OFFSETS = (SAVE_STEPS // 2, SAVE_STEPS // 6, 5 * SAVE_STEPS // 6)
"""The steps from a save to the faults of each sample. They are the middles of the interval's thirds."""
WIDTH = 32
POSITIONS = 2**23
"""The table of position embeddings has 1 GiB. It is frozen and a step reads few of its rows, so steps stay cheap."""


@dataclass(frozen=True)
class Step:
    number: int
    at: float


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


class Workload:
    """The Trainer script. Creating one removes the results of the last job from the shared volume."""

    def __init__(self) -> None:
        for directory in (OUTPUT, METRICS):
            shutil.rmtree(directory, ignore_errors=True)
        METRICS.mkdir(parents=True)
        if not (MODEL / "config.json").exists():
            shutil.rmtree(MODEL, ignore_errors=True)
            write_model(MODEL)
            (SHARED / "train.txt").write_text("".join(f"{number} + 1 = {number + 1}\n" for number in range(20_000)))
        shutil.copy(Path(__file__).with_name("run_clm.py"), SHARED)
        self.venv = environments.install("run-clm")
        self.steps: list[Step] = []
        self.save_seconds: list[float] = []
        """The duration of each of the script's own saves."""
        self._offset = 0

    def build_arguments(self, **settings: object) -> list[str]:
        """Return the arguments that follow the launcher and its options."""
        settings |= {
            "model_name_or_path": MODEL,
            "frozen_module": "model.decoder.embed_positions",
            "train_file": SHARED / "train.txt",
            "metrics_dir": METRICS,
            "output_dir": OUTPUT,
            "per_device_train_batch_size": 64,
            "max_steps": 1_000_000,
            "save_steps": SAVE_STEPS,
            "save_total_limit": 2,
            "use_cpu": True,
            "ddp_backend": "gloo",
            "ddp_find_unused_parameters": False,
            "disable_tqdm": True,
            "report_to": "none",
        }
        return [str(SHARED / "run_clm.py"), *(f"--{key}={value}" for key, value in settings.items())]

    def build_pod(self, name: str, command: list[str], **variables: str) -> dict[str, Any]:
        """Return the spec of a pod with one container that has the program's environment and the shared volume."""
        fields = {"POD_IP": "status.podIP", "POD_INDEX": "metadata.labels['apps.kubernetes.io/pod-index']"}
        env = [{"name": key, "valueFrom": {"fieldRef": {"fieldPath": path}}} for key, path in fields.items()]
        container = {"name": name, "image": IMAGE, "imagePullPolicy": "Never", "command": command, "env": env}
        # The environments are below root's home directory.
        pod = {"containers": [container], "securityContext": {"runAsUser": 0}}
        environments.activate(pod, self.venv)
        environments.mount(pod, "shared", SHARED)
        environments.set_variables(
            pod, OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1", HF_HOME=str(SHARED / "cache"), **variables
        )
        return pod

    def read_log(self) -> None:
        """Add the steps that have been logged since the last call."""
        with suppress(FileNotFoundError), (METRICS / "rank-0.jsonl").open("rb") as file:
            file.seek(self._offset)
            for line in file:
                if not line.endswith(b"\n"):
                    return
                self._offset += len(line)
                entry = json.loads(line)
                if entry["event"] == "step":
                    self.steps.append(Step(entry["step"], entry["at"]))
                else:
                    self.save_seconds.append(entry["at"] - self.steps[-1].at)

    def compute_step_seconds(self) -> float:
        """Return the mean time of the steps since the script's last save. Call this in the first attempt."""
        steps = self.steps[-(self.steps[-1].number % SAVE_STEPS) + 1 :]
        return (steps[-1].at - steps[0].at) / (len(steps) - 1)

    def count_checkpoint_bytes(self) -> int:
        return sum(file.stat().st_size for file in (OUTPUT / "checkpoint-1").iterdir())
