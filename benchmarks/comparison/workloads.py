"""The two training programs of the comparison, their inputs on the shared volume, and their logs of steps."""

import json
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from benchmarks.compatibility import inputs
from benchmarks.compatibility.frameworks import llamafactory
from tests.support import environments
from tests.support.cluster.training_nodes import IMAGE

SHARED = Path("/var/tmp/deepseekjob-comparison")
"""The volume that all pods share. It has the same path on the host."""
OUTPUT, METRICS = SHARED / "output", SHARED / "metrics"
SAVE_STEPS = 100


@dataclass(frozen=True)
class Step:
    number: int
    at: float


class Workload:
    """A training program. Creating one empties the shared volume and writes the inputs there."""

    def __init__(self, venv: Path) -> None:
        shutil.rmtree(SHARED, ignore_errors=True)
        METRICS.mkdir(parents=True)
        self.venv = venv
        self.variables = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "HF_HOME": str(SHARED / "cache")}
        self.settings: dict[str, object] = {
            "model_name_or_path": str(SHARED / "model"),
            "output_dir": str(OUTPUT),
            "max_steps": 1_000_000,
            "save_steps": SAVE_STEPS,
            "use_cpu": True,
            "ddp_backend": "gloo",
            "ddp_find_unused_parameters": False,
            "disable_tqdm": True,
            "report_to": "none",
        }
        self.steps: list[Step] = []
        self.save_seconds: list[float] = []
        """The duration of each of the script's own saves, if its log shows them."""

    def build_arguments(self, **settings: object) -> list[str]:
        """Return the arguments that follow the launcher and its options."""
        raise NotImplementedError

    def read_log(self) -> None:
        """Add the steps that have been logged since the last call."""
        raise NotImplementedError

    def build_pod(self, name: str, command: list[str], **variables: str) -> dict[str, Any]:
        """Return the spec of a pod with one container that has the program's environment and the shared volume."""
        fields = {"POD_IP": "status.podIP", "POD_INDEX": "metadata.labels['apps.kubernetes.io/pod-index']"}
        env = [{"name": key, "valueFrom": {"fieldRef": {"fieldPath": path}}} for key, path in fields.items()]
        container = {"name": name, "image": IMAGE, "imagePullPolicy": "Never", "command": command, "env": env}
        # The environments are below root's home directory.
        pod = {"containers": [container], "securityContext": {"runAsUser": 0}}
        environments.activate(pod, self.venv)
        environments.mount(pod, "shared", SHARED)
        environments.set_variables(pod, **self.variables | variables)
        return pod


class TrainerScript(Workload):
    def __init__(self) -> None:
        super().__init__(environments.install("run-clm"))
        inputs.write_model(SHARED / "model")
        (SHARED / "train.txt").write_text("".join(f"{number} + 1 = {number + 1}\n" for number in range(20_000)))
        shutil.copy(Path(__file__).with_name("run_clm.py"), SHARED)
        self.settings |= {"train_file": SHARED / "train.txt", "metrics_dir": METRICS, "per_device_train_batch_size": 64}
        self._offset = 0

    def build_arguments(self, **settings: object) -> list[str]:
        return [str(SHARED / "run_clm.py"), *(f"--{key}={value}" for key, value in (self.settings | settings).items())]

    def read_log(self) -> None:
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


class LlamaFactory(Workload):
    """The published example for LLaMA-Factory, with the tiny inputs of the compatibility suite."""

    def __init__(self) -> None:
        super().__init__(environments.install("llamafactory"))
        program = llamafactory.prepare(SHARED)
        self.variables |= program.variables
        self.settings = yaml.safe_load(program.files["sft.yaml"]) | self.settings
        # With `overwrite_output_dir`, LLaMA-Factory would not resume by itself.
        self.settings |= {
            "dataset_dir": program.variables["DATASET"],
            "logging_steps": 1,
            "overwrite_output_dir": False,
        }
        self._lines: set[str] = set()

    def build_arguments(self, **settings: object) -> list[str]:
        (SHARED / "sft.yaml").write_text(yaml.safe_dump(self.settings | settings))
        return ["train", str(SHARED / "sft.yaml")]

    def read_log(self) -> None:
        """Add new steps with the file's modification time, because the log has no exact times."""
        log = OUTPUT / "trainer_log.jsonl"
        with suppress(FileNotFoundError):
            for line in log.read_text().splitlines(keepends=True):
                if line.endswith("\n") and line not in self._lines:
                    self._lines.add(line)
                    self.steps.append(Step(json.loads(line)["current_steps"], log.stat().st_mtime))
