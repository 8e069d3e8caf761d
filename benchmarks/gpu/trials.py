"""Runs each trial as a command, as a user would, and takes the figures from its log of JSON lines.

A step lasts from the end of one step to the end of the next, so it includes whatever a trainer does between them.
"""

import itertools
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Self

import psutil

from benchmarks.fine_tuning import peer
from benchmarks.fine_tuning.inputs import build_training
from benchmarks.fine_tuning.peer import read_log
from tests.support import ROOT
from tools.processes.api_server import free_ports

from .inputs import GPU_FILE, RECORDS, count_tokens

STEPS = 5
WARMUP_STEPS = 2
SNAPSHOTS = 3
POLL_SECONDS = 0.1
STOP_SECONDS = 20
RANK_LOG = "rank-00000.jsonl"
RUN = (sys.executable, "-c", "from ciuic_cli.__main__ import run_on_machine; run_on_machine()", "run")
"""This is `deepseekjob run`, which need not be on the PATH."""
TINY_EXPERT_SIZES = {
    "vocab_size": 512,
    "hidden_size": 64,
    "intermediate_size": 64,
    "moe_intermediate_size": 16,
    "n_routed_experts": 8,
    "num_attention_heads": 2,
}
OURS = "ours"
COLUMNS = {
    OURS: "This trainer's defaults",
    "trl": "TRL's defaults",
    "trl-best": "TRL at its best",
    "unsloth": "Unsloth's defaults",
    "unsloth-best": "Unsloth at its best",
}


@dataclass(frozen=True)
class Row:
    title: str
    size: str
    records: str = "long"
    has_lora: bool = True
    is_quantized: bool = False
    pass_records: int = RECORDS
    """The records in a pass of a tuned peer. By an estimate, they fit an H200 without recomputation."""


ROWS = {
    "lora-1.5b": Row("1.5B, LoRA, long records", "1.5B"),
    "lora-1.5b-short": Row("1.5B, LoRA, short records", "1.5B", records="short"),
    "lora-7b": Row("7B, LoRA", "7B", pass_records=RECORDS // 2),
    "qlora-7b": Row("7B, QLoRA", "7B", is_quantized=True, pass_records=RECORDS // 2),
    "full-1.5b": Row("1.5B, all weights", "1.5B", has_lora=False),
}
FULL_ROW = ROWS["full-1.5b"]


class TrialError(Exception):
    """A trial has no result. The message fits in one line."""


@dataclass(frozen=True)
class Speed:
    tokens_per_second: float
    peak_bytes: int
    first_loss: float
    versions: str = ""


def compute_speed(steps: Sequence[dict[str, Any]], tokens: int, first_loss: float, versions: str = "") -> Speed:
    """Return the speed of the median step after the warmup, and the peak memory of those steps."""
    if len(steps) != STEPS:
        raise TrialError(f"It took {len(steps)} steps instead of {STEPS}.")
    ends = [step["time"] for step in steps[WARMUP_STEPS - 1 :]]
    seconds = statistics.median(last - first for first, last in itertools.pairwise(ends))
    return Speed(tokens / seconds, max(step["memory_bytes"] for step in steps[WARMUP_STEPS:]), first_loss, versions)


def find_error(output: str) -> str:
    """Return the exception of the last traceback, or else the last line. Libraries often print more as they exit."""
    _, marker, rest = output.rpartition("Traceback (most recent call last):")
    lines = [line for line in rest.splitlines() if line.strip() and not line.startswith((" ", "SIMGPU"))]
    return lines[0 if marker else -1][:300] if lines else "It printed nothing."


@dataclass(frozen=True, kw_only=True)
class Bench:
    """What all trials share."""

    directory: Path
    """It holds the inputs, and a directory for each trial."""
    reports: Path
    environment: dict[str, str]
    pythons: dict[str, str]
    """The Python of each peer."""
    is_tiny: bool
    deadline: float
    """The monotonic time at which all trials must have ended."""
    wait_seconds: float
    """The longest wait for one trial, so that one that hangs leaves time for the others."""


class Trial:
    """A command in a directory of its own. When the context ends, the command is stopped and its logs are kept."""

    def __init__(self, bench: Bench, name: str, command: Sequence[object], **variables: str) -> None:
        self._bench = bench
        self._require_time()
        self.directory = bench.directory / name
        self.directory.mkdir(exist_ok=True)
        self._output = bench.reports / f"{name}.log"
        with self._output.open("w") as output:
            self.process = subprocess.Popen(
                list(map(str, command)),
                cwd=self.directory,
                env=bench.environment | {"CIUIC_JSON_LOG_DIR": str(self.directory)} | variables,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=subprocess.STDOUT,
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        descendants = self.list_descendants()
        assert self.process.stdin is not None
        self.process.stdin.close()  # A peer that still waits for its turn then exits.
        # The second Ctrl+C makes `deepseekjob run` skip its last save. It still removes its snapshots from memory.
        for _ in range(STOP_SECONDS):
            self.process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(1)
                break
        self.process.kill()
        self.process.wait()
        for process in descendants:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        for log in self.directory.glob("*.jsonl"):
            shutil.copy(log, self._output.with_suffix(".jsonl"))

    def list_descendants(self) -> list[psutil.Process]:
        return list(psutil.Process(self.process.pid).children(recursive=True)) if self.process.poll() is None else []

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Raises TrialError if the command or the time ends first."""
        deadline = time.monotonic() + self._bench.wait_seconds
        while True:
            code = self.process.poll()
            if condition():
                return
            if code is not None:
                raise TrialError(f"Exit code {code}: {find_error(self._output.read_text(errors='replace'))}")
            if time.monotonic() > deadline:
                raise TrialError(f"It was stopped after {self._bench.wait_seconds:.0f} s.")
            self._require_time()
            time.sleep(POLL_SECONDS)

    def finish(self) -> None:
        """Send the line that a peer waits for, and wait until the command has succeeded. Raises TrialError."""
        assert self.process.stdin is not None
        with suppress(BrokenPipeError), self.process.stdin as pipe:
            pipe.write(b"\n")
        self.wait_until(lambda: self.process.poll() == 0)

    def _require_time(self) -> None:
        if time.monotonic() > self._bench.deadline:
            raise TrialError("The benchmark's time was over.")


def prepare(bench: Bench, rows: Sequence[str]) -> str:
    """Write the inputs of the rows, and return the names of the GPU and of PyTorch."""
    sizes = {ROWS[row].size for row in rows if row in ROWS} | ({FULL_ROW.size} if "recovery" in rows else set())
    command = [sys.executable, "-m", "benchmarks.gpu.inputs", bench.directory, int(bench.is_tiny), *sorted(sizes)]
    path = os.pathsep.join(filter(None, (bench.environment.get("PYTHONPATH"), str(ROOT))))
    with Trial(bench, "inputs", command, PYTHONPATH=path) as trial:
        trial.finish()
    return (bench.directory / GPU_FILE).read_text()


def _build_training(bench: Bench, row: Row, steps: int = STEPS) -> dict[str, Any]:
    training = build_training(bench.directory / row.size, bench.directory / f"{row.records}.jsonl", RECORDS, steps)
    return training | ({"lora": {"rank": peer.LORA_RANK, "quantize": row.is_quantized}} if row.has_lora else {})


def _train(bench: Bench, name: str, training: dict[str, Any]) -> list[dict[str, Any]]:
    """Run the built-in trainer without an agent, so that it saves nothing, like the peers. Return its steps."""
    path = bench.directory / f"{name}.json"
    path.write_text(json.dumps(training))
    rank = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1", "CIUIC_ACCELERATOR": "nvidia"}
    rank |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_ports(1)[0])}
    with Trial(bench, name, [sys.executable, "-m", "ciuic_trainer", path], **rank) as trial:
        trial.finish()
    steps = read_log(trial.directory / RANK_LOG)
    if not all(step["applied"] for step in steps):
        raise TrialError("The trainer has skipped an update.")
    return steps


def _require_tokens(bench: Bench, row: Row, trained: float) -> int:
    """Return the real tokens of a step. A trainer may leave out the last of each record, which predicts nothing."""
    tokens = count_tokens(bench.directory, row.records)
    if not 0.99 * (tokens - RECORDS) <= trained <= 1.01 * tokens:  # The log's rate is rounded.
        raise TrialError(f"A step had {trained:,.0f} tokens instead of {tokens:,}, so the work is not the same.")
    return tokens


def measure_ours(bench: Bench, name: str) -> Speed:
    steps = _train(bench, f"{name}-{OURS}", _build_training(bench, ROWS[name]))
    tokens = _require_tokens(bench, ROWS[name], steps[-1]["tokens_per_second"] * steps[-1]["milliseconds"] / 1000)
    return compute_speed(steps, tokens, steps[0]["loss"])


def build_peer_settings(bench: Bench, name: str, column: str) -> peer.Settings:
    row = ROWS[name]
    uses_unsloth = column.startswith("unsloth")
    config: dict[str, Any] = {"max_length": peer.SEQUENCE_LENGTH}  # The default would cut the long records.
    if not uses_unsloth:
        # TRL would also hold frozen weights in fp32, which hardly any user lets it do.
        config["model_init_kwargs"] = {"dtype": "bfloat16" if row.has_lora else "float32"}
    if column.endswith("-best"):
        config |= {"per_device_train_batch_size": row.pass_records, "gradient_checkpointing": False}
    if column == "trl-best":
        config |= {"padding_free": True, "max_length": None, "use_liger_kernel": not bench.is_tiny}
        config["model_init_kwargs"]["attn_implementation"] = peer.PACKED_ATTENTION
    if column == "unsloth-best":  # It leaves out the padding by default.
        config["optim"] = "adamw_torch_fused"
    return peer.Settings(
        model=str(bench.directory / row.size),
        data=str(bench.directory / f"{row.records}-tokens.jsonl"),
        directory=str(bench.directory / f"{name}-{column}"),
        steps=STEPS,
        has_lora=row.has_lora,
        is_quantized=row.is_quantized,
        uses_unsloth=uses_unsloth,
        has_triton=not bench.is_tiny,
        config=config,
    )


def start_peer(bench: Bench, name: str, column: str) -> Trial:
    """Start a peer, which imports its libraries and then waits for `measure_peer`."""
    settings = json.dumps(asdict(build_peer_settings(bench, name, column)))
    python = bench.pythons[column.removesuffix("-best")]
    try:
        return Trial(bench, f"{name}-{column}", [python, peer.__file__, settings])
    except OSError as error:
        raise TrialError(str(error)) from error


def measure_peer(bench: Bench, name: str, trial: Trial) -> Speed:
    with trial:
        trial.finish()
    log = trial.directory / peer.LOG_NAME
    (end,) = read_log(log, "end")
    versions = ", ".join(f"{package} {number}" for package, number in end["versions"].items())
    return compute_speed(read_log(log), _require_tokens(bench, ROWS[name], end["tokens"]), end["first_loss"], versions)


def build_experts_training(bench: Bench) -> dict[str, Any]:
    sizes = {"num_hidden_layers": 4} | (TINY_EXPERT_SIZES if bench.is_tiny else {})
    training = _build_training(bench, FULL_ROW) | {"model": {"preset": "DeepSeek-V2-Lite", "config": sizes}}
    training["data"]["tokenizer"] = str(bench.directory / "tokenizer")
    return training


def measure_experts(bench: Bench) -> str:
    steps = _train(bench, "experts", build_experts_training(bench))
    speed = compute_speed(steps, count_tokens(bench.directory, "long"), steps[0]["loss"])
    mfu = "unknown for this GPU"
    if "mfu" in steps[-1]:
        mfu = f"{statistics.median(step['mfu'] for step in steps[WARMUP_STEPS:]):.1%}"
    return f"{format_speed(speed)}, MFU {mfu}"


def measure_recovery(bench: Bench) -> str:
    """Train all weights under `deepseekjob run`, and kill the rank after some snapshots."""
    # A snapshot waits for the one before it, so they must not follow too closely.
    training = _build_training(bench, FULL_ROW, 1000) | {"snapshots": {"everySteps": 2 if bench.is_tiny else 8}}
    job = {
        "apiVersion": "ciuic.io/v1alpha1",
        "kind": "DeepSeekJob",
        "metadata": {"name": "recovery", "labels": {"ciuic.io/watchdog": "true"}},
        "spec": {"nodes": 1, "ranksPerNode": 1, "accelerator": "nvidia", "training": training},
    }
    path = bench.directory / "recovery.json"
    path.write_text(json.dumps(job))
    with Trial(bench, "recovery", [*RUN, "-f", path]) as trial:
        log = trial.directory / RANK_LOG
        trial.wait_until(lambda: len(read_log(log, "checkpoint")) >= SNAPSHOTS)
        snapshots = read_log(log, "checkpoint")
        trial.wait_until(lambda: read_log(log)[-1]["step"] > snapshots[-1]["step"])
        attempt = read_log(log)[-1]["attempt"]
        for process in trial.list_descendants():
            with suppress(psutil.Error):
                if any(file.path == str(log) for file in process.open_files()):  # Only the rank writes the log.
                    process.kill()
        killed_at = time.time()
        trial.wait_until(lambda: read_log(log)[-1]["attempt"] > attempt)
    resumed = next(step for step in read_log(log) if step["attempt"] > attempt)
    if resumed["step"] == 1:
        raise TrialError("The run started again instead of restoring a snapshot.")
    pauses = ", ".join(f"{snapshot['milliseconds'] / 1000:.2f}" for snapshot in snapshots)
    return (
        f"Snapshots of {snapshots[-1]['bytes'] / 1e9:.1f} GB pause for {pauses} s."
        f" The next step ends {resumed['time'] - killed_at:.1f} s after the kill."
    )


def measure_hook(bench: Bench) -> str:
    sizes = (16, 4) if bench.is_tiny else (4096, 200)
    milliseconds = []
    for name, prefix in (("hook-without", ()), ("hook-with", (*RUN, "--"))):
        result = bench.directory / f"{name}.txt"
        loop = (sys.executable, Path(__file__).with_name("loop.py"), bench.directory / "rows.txt", *sizes, result)
        with Trial(bench, name, [*prefix, *loop]) as trial:
            trial.finish()
        milliseconds.append(1000 * float(result.read_text()))
    plain, hooked = milliseconds
    return f"{plain:.2f} ms alone, and {hooked:.2f} ms under `deepseekjob run` ({hooked / plain - 1:+.1%})"


def format_speed(speed: Speed) -> str:
    return f"{speed.tokens_per_second:,.0f} tokens/s, {speed.peak_bytes / 2**30:.1f} GiB"


OWN_ROWS: dict[str, tuple[str, Callable[[Bench], str]]] = {
    "experts": ("Four layers of V2-Lite, all weights", measure_experts),
    "recovery": ("1.5B, all weights, with a killed rank", measure_recovery),
    "hook": ("A step of a plain PyTorch loop", measure_hook),
}
"""The title and the function of each measurement that has no peer."""
