"""Tests experiment trackers, log file rotation and the TensorBoard event format."""

import io
import resource
import signal
import struct
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from tensorboardX.crc32c import crc32c

from ciuic_api.training.spec import TrackerKind
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.metrics import rotating_file
from ciuic_trainer.metrics.log import Log
from ciuic_trainer.metrics.rotating_file import RotatingFile
from ciuic_trainer.metrics.trackers import EventFile, extract_metrics, open_trackers


def test_only_finite_numbers_become_metrics() -> None:
    record = {
        "step": 3,
        "loss": 2.5,
        "applied": True,
        "gradient_norm": float("inf"),
        "best_step": None,
        "verdict": "Good",
    }
    assert extract_metrics("step", record) == {"train/loss": 2.5, "train/applied": 1.0}
    assert extract_metrics("eval", {"step": 3, "loss": 2.5}) == {"eval/loss": 2.5}
    assert extract_metrics("checkpoint", {"step": 3, "milliseconds": 860}) == {"checkpoint/milliseconds": 860}


def test_missing_library_is_reported(tmp_path: Path) -> None:
    assert open_trackers((TrackerKind.JSON_LINES,), tmp_path, "team/tiny") == []
    with pytest.raises(ConfigurationError, match="needs the Python package wandb"):
        open_trackers((TrackerKind.WANDB,), tmp_path, "team/tiny")


@pytest.mark.parametrize(
    ("trackers", "lines"), [((), 1), ((TrackerKind.JSON_LINES,), 1), ((TrackerKind.JSON_STDOUT,), 2)]
)
def test_json_records_reach_the_pod_log_only_on_request(
    tmp_path: Path, trackers: tuple[TrackerKind, ...], lines: int
) -> None:
    env: Any = SimpleNamespace(attempt=1, rank=0, log_dir=tmp_path, job="team/tiny")
    log = Log(env, {"CIUIC_ATTEMPT": "1"}, out := io.StringIO(), trackers)
    log.info("step 1")
    log.record("step", step=1, loss=2.5)
    assert len(out.getvalue().splitlines()) == lines


def test_write_errors_do_not_stop_training(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    errors = [ValueError("whatever a library raises")]

    def fail(*_: object) -> None:
        raise errors.pop()

    monkeypatch.setattr(EventFile, "add", fail)
    (tmp_path / "rank-00000.jsonl").symlink_to("/dev/full")
    env: Any = SimpleNamespace(attempt=1, rank=0, log_dir=tmp_path, job="team/tiny")
    log = Log(env, {}, out := io.StringIO(), (TrackerKind.JSON_LINES, TrackerKind.TENSORBOARD))
    for step in (1, 2):
        log.record("step", step=step, loss=2.5)
    assert [line.partition(", training continues: ")[0] for line in out.getvalue().splitlines()] == [
        "disabled the EventFile tracker after an error",
        f"cannot write to {tmp_path}/rank-00000.jsonl",
    ]


def test_writes_resume_after_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The failed record must be removed completely, because readers stop at a partial record."""
    monkeypatch.setattr(rotating_file, "PART_BYTES", 6)
    lines = RotatingFile(tmp_path, lambda number: f"{number}", b"<")
    lines.write(b"one\n")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (7, limits[1]))
    before = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    try:
        with pytest.raises(OSError, match=r"space|large"):
            lines.write(b"two\n")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, before)
    for text in (b"three\n", b"four\n"):
        lines.write(text)
    assert [(tmp_path / name).read_bytes() for name in "01"] == [b"<one\nthree\n", b"<four\n"]


def parse_records(data: bytes) -> list[bytes]:
    """Split a TensorBoard file into records and verify their checksums."""
    parsed = []
    while data:
        (length,) = struct.unpack_from("<Q", data)
        for start, end in ((0, 8), (12, 12 + length)):
            (masked,) = struct.unpack_from("<I", data, end)
            rotated = (masked - 0xA282EAD8) % 2**32
            assert crc32c(data[start:end]) == (rotated << 15 | rotated >> 17) % 2**32
        parsed.append(data[12 : 12 + length])
        data = data[16 + length :]
    return parsed


def parse_message(data: bytes) -> list[tuple[int, bytes | int]]:
    """Return the field numbers and values of a protobuf message."""

    def varint() -> int:
        nonlocal data
        last = next(index for index, byte in enumerate(data) if byte < 128)
        number = sum((byte & 127) << 7 * index for index, byte in enumerate(data[: last + 1]))
        data = data[last + 1 :]
        return number

    parsed: list[tuple[int, bytes | int]] = []
    while data:
        field, kind = divmod(varint(), 8)
        if kind == 0:
            parsed.append((field, varint()))
            continue
        length = {1: 8, 5: 4}.get(kind) or varint()
        parsed.append((field, data[:length]))
        data = data[length:]
    return parsed


def test_tensorboard_metrics_round_trip(tmp_path: Path) -> None:
    (tracker,) = open_trackers((TrackerKind.TENSORBOARD,), tmp_path, "team/tiny")
    tracker.add(7, {"train/loss": 2.5, "train/applied": 1.0})
    tracker.add(300, {"eval/loss": -0.125})
    (file,) = (tmp_path / "tensorboard").iterdir()
    assert "tfevents" in file.name, "TensorBoard finds event files by this name"
    version, *events = (dict(parse_message(record)) for record in parse_records(file.read_bytes()))
    assert version[3] == b"brain.Event:2"
    read = {}
    for event in events:
        timestamp = event[1]
        step = event[2]
        summary = event[5]
        assert isinstance(timestamp, bytes) and isinstance(summary, bytes)
        assert struct.unpack("<d", timestamp)[0] == pytest.approx(time.time(), abs=60)
        for _, value in parse_message(summary):
            assert isinstance(value, bytes)
            (_, tag), (_, number) = parse_message(value)
            assert isinstance(tag, bytes) and isinstance(number, bytes)
            read[step, tag.decode()] = struct.unpack("<f", number)[0]
    assert read == {(7, "train/loss"): 2.5, (7, "train/applied"): 1.0, (300, "eval/loss"): -0.125}
