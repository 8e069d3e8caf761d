"""The self-test on this machine, and a report that is safe to publish.

It takes the path of a real fine-tune with a small random model. A LoRA run survives the faults and exports its adapter,
and a QLoRA run continues that adapter with ZeRO-3.
"""

import json
import os
import platform
import re
import signal
import socket
import statistics
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from importlib import metadata
from pathlib import Path

from ciuic.ipc.progress import ProgressReader
from ciuic.protocol.units import format_bytes
from ciuic_agent.health.gpu_selection import list_visible_gpus, read_driver_version
from ciuic_api.installation import INSTALL_TRAINER
from ciuic_api.status.job import State
from ciuic_api.training.spec import EXPORT_DIRECTORY
from ciuic_cli.common.console import print_hint
from ciuic_cli.selftest.checks import CheckResult, Result, SelfTest
from ciuic_cli.selftest.job import build_test_job
from ciuic_store.redaction import redact_bytes, register_environment
from deepseekjob import Task
from deepseekjob.cluster.job_summary import JobSummary, read_preflight
from deepseekjob.cluster.kube import Json
from deepseekjob.cluster.machine import Machine, require_trainer
from deepseekjob.errors import ClientError

from .manifest import LocalJob, build_local_job
from .run import open_run
from .runner import Runner

ADAPTER_FILE = "adapter_model.safetensors"
NAME = "selftest"
PACKAGES = ("deepseekjob", "torch", "deepspeed", "transformers", "peft", "bitsandbytes")
GPU_ANSWER_TOKENS = 990
"""Four such records fill a micro-batch. With less, the workspaces of CUDA would hide an error in the memory
estimate."""
CPU_ANSWER_TOKENS = 30
QLORA_STEPS = 5


class LocalSelfTest(SelfTest):
    """Starts the test job with its files in `root`. Call `close` to end it. Raises ClientError."""

    untrained_loss = 10.4
    """Random guesses among the model's 32,768 tokens have a loss of ln(32768)."""

    def __init__(self, root: Path, accelerator: str | None, ranks: int, timeout_seconds: float) -> None:
        require_trainer()
        self._gpus = list_visible_gpus(os.environ)
        accelerator = accelerator or ("nvidia" if self._gpus else "cpu")
        answer_tokens = CPU_ANSWER_TOKENS if accelerator == "cpu" else GPU_ANSWER_TOKENS
        command = [sys.executable, "-Pm", "ciuic_trainer.commands.sample_model", str(root), str(answer_tokens)]
        if subprocess.run(command, check=False).returncode:
            raise ClientError(
                f"the test's model cannot be created; correct the error above, or run `{INSTALL_TRAINER}`"
            )
        self._machine = Machine(root)
        self._hardware = {"ranksPerNode": ranks, "accelerator": accelerator}
        self._local = self._build_job(NAME, {})
        super().__init__(self._machine, self._start_runner(), timeout_seconds, lambda text: print_hint(f"  {text}"))

    def _build_job(self, name: str, changes: Json, *, resume: str | None = None) -> LocalJob:
        root = self._machine.root
        job = build_test_job({"name": name}, dict(self._hardware))
        job["spec"]["training"] |= {
            "model": {"pretrained": str(root / "model")},
            "data": {"path": str(root / "data.jsonl")},
            "lora": {},
            "microBatchSize": 4,
            "sequenceLength": 1024,
            "learningRate": {"peak": 0.002, "warmupSteps": 2, "schedule": "Constant"},
        }
        job["spec"]["training"] |= changes
        return build_local_job(Task(file=job, env={"CIUIC_JSON_LOG_DIR": str(root)}, resume=resume), root)

    def _start_runner(self) -> Json:
        self._run = open_run(self._machine, self._local)
        self._runner = Runner(self._run)
        self._result = self._runner.start()
        return self._run.body

    def close(self) -> None:
        self._runner.stop(at_once=True)
        self._result.result()
        os.close(self._run.lock_fd)

    def _list_checks(self) -> dict[str, Callable[[], Result]]:
        checks = super()._list_checks()
        del checks["bandwidth"], checks["transport"]
        return checks | {
            "speed": self._check_speed,
            "memory": self._check_memory,
            "export": self._check_export,
            "qlora": self._check_qlora,
        }

    def _refresh(self) -> JobSummary:
        if self._runner.obstacle is not None:
            raise ClientError(self._runner.obstacle.describe())
        return super()._refresh()

    def _send_signal(self, job: JobSummary, rank: int, name: str) -> None:
        assert self._runner.agent is not None
        progress = ProgressReader(self._runner.agent.scratch_dir / f"attempt-{job.attempt}/progress-{rank:05d}").read()
        assert progress is not None
        os.kill(progress.pid, signal.Signals[name])

    def _resume(self) -> None:
        self._result.result()
        os.close(self._run.lock_fd)
        self._start_runner()

    def _check_export(self) -> Result:
        self._runner.stop()
        self._result.result()
        job = self._run_to_end(self._build_job(NAME, {"steps": self._refresh().step + 2}, resume=NAME))
        size_bytes = (self._find_export() / ADAPTER_FILE).stat().st_size
        return Result(CheckResult.PASS, f"Exported the adapter of step {job.step} ({format_bytes(size_bytes)}).")

    def _check_qlora(self) -> Result:
        changes = {"model": {"pretrained": str(self._find_export())}, "lora": {"quantize": True}, "steps": QLORA_STEPS}
        changes["deepspeed"] = {"zero_optimization": {"stage": 3}}  # One rank would otherwise never run DeepSpeed.
        return self._judge_loss(self._run_to_end(self._build_job(f"{NAME}-qlora", changes)))

    def _run_to_end(self, job: LocalJob) -> JobSummary:
        """Run a job after the current one has ended. Raises ClientError unless it completes and exports an adapter."""
        self._local = job
        self._resume()
        self._job = self._run.body
        if not wait([self._result], self._timeout_seconds).done:
            raise ClientError(f"Timed out after {self._timeout_seconds:.0f} s waiting for the export.")
        summary = self._refresh()
        if summary.state != State.COMPLETE or not (self._find_export() / ADAPTER_FILE).is_file():
            raise ClientError(f"{summary.reason}: {summary.message}")
        return summary

    def _find_export(self) -> Path:
        assert self._run.location is not None
        return Path(self._run.location.uri, EXPORT_DIRECTORY)

    def _read_records(self, kind: str) -> list[Json]:
        records = []
        for line in (self._machine.root / "rank-00000.jsonl").read_text().splitlines():
            with suppress(ValueError):  # A killed rank can leave half a line.
                records.append(json.loads(line))
        return [record for record in records if record["kind"] == kind]

    def _check_speed(self) -> Result:
        start = self._read_records("start")[0]
        speed = statistics.median(step["tokens_per_second"] for step in self._read_records("step"))
        model = f"{start['parameters']:,} parameters in {start['precision']}"
        return Result(CheckResult.PASS, f"{speed:,.0f} tokens/s with {model}. Kernels: {', '.join(start['kernels'])}.")

    def _check_memory(self) -> Result:
        estimated_bytes = self._read_records("start")[0]["estimated_memory_bytes"]
        measured_bytes = max(step["memory_bytes"] for step in self._read_records("step"))
        detail = f"Measured {format_bytes(measured_bytes)}, estimated {format_bytes(estimated_bytes)}."
        if self._job["spec"]["accelerator"] == "cpu":
            return Result(CheckResult.PASS, f"{detail} On a CPU, only the measurement includes the libraries.")
        return Result(CheckResult.PASS if measured_bytes <= estimated_bytes else CheckResult.WARN, detail)

    def format_report(self, results: dict[str, Result]) -> str:
        """Return the versions and the results, without the names of the host, its user and its GPUs' IDs."""
        facts = {"system": platform.platform(), "python": platform.python_version()}
        for package in PACKAGES:
            with suppress(metadata.PackageNotFoundError):
                facts[package] = metadata.version(package)
        for fact in read_preflight(self._job).get("facts", ()):
            if fact["name"].lower() in ("cuda", "nccl"):
                facts[fact["name"]] = fact["value"]
        facts["driver"] = read_driver_version() or "none"
        facts["GPUs"] = ", ".join(f"{gpu.name} ({format_bytes(gpu.memory_bytes)})" for gpu in self._gpus) or "none"
        facts["ranks"] = f"{self._job['spec']['ranksPerNode']} ({self._job['spec']['accelerator']})"
        register_environment(os.environ)
        private_words = rf"GPU-[0-9a-f-]{{8,}}|\b{re.escape(socket.gethostname())}\b|(?<![\w.])/\S*/"
        for check, result in results.items():
            detail = re.sub(private_words, "...", redact_bytes(result.detail.encode()).decode())
            facts[check] = f"{result.outcome}  {' '.join(detail.split())}"
        return "".join(f"{name:<14}{value}\n" for name, value in facts.items())
