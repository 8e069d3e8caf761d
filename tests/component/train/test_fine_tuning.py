"""Fine-tunes a tiny pretrained model on a raw chat file, and compares the losses with a plain transformers loop."""

import gzip
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import safetensors.numpy
from tokenizers import Tokenizer

from ciuic import progress
from ciuic.ipc.progress import ProgressReader, ProgressWriter
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId
from ciuic_api.training.defaults import DEFAULTS, Kind
from ciuic_api.training.spec import Training
from ciuic_api.wire.agent_config import CACHE_ENV, StoreConfig
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE
from ciuic_trainer.commands.export import main as export_checkpoint
from ciuic_trainer.commands.tokenize import Options, tokenize
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.model.weight_files import LocalWeightFiles, require_complete_files
from tests.component.train.jobs import commit_snapshot, install_shards, read_shards
from tests.component.train.plain_loop import LINES, train_with_plain_loop
from tests.support.chat_models import VOCABULARY_SIZE, get_template, make_messages, write_tokenizer
from tests.support.fakes.hub import serve_mirror
from tests.support.processes.ranks import Attempt, Job, call, job, single_rank_env
from tools.processes.s3_server import S3Server

TEMPLATE = get_template("llama3")
STOP_TOKEN = 3


def write_model(directory: Path) -> None:
    """Write a base model, which has no chat template."""
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=VOCABULARY_SIZE, initializer_range=0.2, bos_token_id=0, eos_token_id=1, **sizes)
    LlamaForCausalLM(config).save_pretrained(directory)
    write_tokenizer(directory, None)


def start(running: Job, number: int, store: StoreConfig, **options: Any) -> Attempt:
    return running.start(number, store=msgspec.json.encode(store).decode(), **options)


@pytest.fixture(scope="module")
def finished(
    context: ForkServerContext, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[Job, Attempt, StoreConfig]]:
    directory = tmp_path_factory.mktemp("fine-tuning")
    call(context, write_model, directory / "model")
    overlong = json.dumps({"messages": make_messages("q" * 200, "lost"), "thought": "unused"})
    (directory / "chat.jsonl").write_text(LINES + overlong)
    fields = {
        "epochs": 1.5,
        "model": {"pretrained": str(directory / "model")},
        "data": {"path": str(directory / "chat.jsonl"), "chatTemplate": TEMPLATE, "heldOutEvery": 10},
        "sequenceLength": 128,
        "microBatchSize": 2,
        "accumulation": {"steps": 8},
        "weightDecay": 0,
        "learningRate": {"peak": 1e-3, "warmupSteps": 1},
        "eval": {"batches": 1},
        "export": {"path": str(directory / "export")},
    }
    store = StoreConfig(bucket="", prefix="run", directory=str(directory))
    with job(context, directory / "job", fields, memory_every=1) as running:
        attempt = start(running, 1, store)
        assert attempt.wait() == (0, 0), attempt.outputs()
        yield running, attempt, store


def test_losses_match_a_plain_loop(context: ForkServerContext, finished: tuple[Job, Attempt, StoreConfig]) -> None:
    running, attempt, _ = finished
    losses = list(attempt.losses().values())
    assert len(attempt.records("step")[0]["positions"]) < 8, "packing saves passes"
    assert len(losses) == 3 == attempt.records("start")[0]["steps"], "1.5 epochs are steps of 32, 4 and 32 records"
    reported = ProgressReader(attempt.envs[1].progress_file).read()
    assert reported is not None and (reported.total_steps, reported.epoch_records, reported.epoch_steps) == (3, 36, 2)
    template = get_template("llama3", markers=True)
    dataset = running.directory / "datasets/0"
    assert losses == pytest.approx(
        call(context, train_with_plain_loop, running.resolved, template, dataset, 3).losses, abs=1e-5
    )


def change_defaults() -> None:
    DEFAULTS[Kind.FULL] |= {"epochs": 1, "learningRate.peak": 1e-3, "sequenceLength": 512}


def test_model_and_data_are_enough_and_a_resumed_run_keeps_its_defaults(
    context: ForkServerContext, tmp_path: Path
) -> None:
    call(context, write_model, tmp_path / "model")
    (tmp_path / "chat.jsonl").write_text("\n".join(LINES.splitlines()[:8]))
    data = {"path": str(tmp_path / "chat.jsonl"), "chatTemplate": TEMPLATE}
    store = StoreConfig(bucket="", prefix="run", directory=str(tmp_path))
    fields = {"model": {"pretrained": str(tmp_path / "model")}, "data": data}
    with job(context, tmp_path / "job", fields, world_size=3, memory_every=3) as running:
        first = start(running, 1, store)
        assert first.wait() == (0, 0, 0), first.outputs()
        resumed = start(running, 2, store, restore=CheckpointId(3, 1), patch=change_defaults)
        assert resumed.wait() == (0, 0, 0), resumed.outputs()
    assert "settings: Full, epochs 3, batch size 4, sequence length 2048, learning rate 2e-05" in resumed.output(0)
    assert resumed.losses() == {step: first.losses()[step] for step in (4, 5, 6)}
    assert (tmp_path / "run/export/config.json").exists()


def test_log_shows_a_sample_with_its_loss_mask(finished: tuple[Job, Attempt, StoreConfig]) -> None:
    shown = r"<s><|start|>user\n\nq0<|end|><|start|>assistant\n\n[[b<|end|>]]"
    assert shown in finished[1].output(0)


def test_unused_columns_and_overlong_records_are_reported(finished: tuple[Job, Attempt, StoreConfig]) -> None:
    unused, warning = finished[1].records("warning")
    assert unused["reason"] == "ColumnsUnused" and "'thought'" in unused["message"]
    assert warning["reason"] == "RecordsTooLong" and warning["message"].startswith("1 of 37 records are longer")


def test_start_says_how_many_records_are_held_out(finished: tuple[Job, Attempt, StoreConfig]) -> None:
    assert "held out and never learned: 4 records" in finished[1].output(0)


def test_sources_without_weights_give_each_record_once_and_leave_out_the_validation_file(
    context: ForkServerContext, tmp_path: Path
) -> None:
    call(context, write_model, tmp_path / "model")
    (tmp_path / "data").mkdir()
    # The weights do not change, so its loss identifies a record.
    lengths = {"data/train.jsonl": range(1, 8), "data/test.jsonl": [8], "data/dev.jsonl": [50], "more.jsonl": [9, 10]}
    for name, sizes in lengths.items():
        records = [json.dumps({"messages": make_messages("q", "a" * size)}) for size in sizes]
        (tmp_path / name).write_text("\n".join(records))
    sources = [{"path": str(tmp_path / name)} for name in ("data", "more.jsonl")]
    fields = {
        "epochs": 1,
        "model": {"pretrained": str(tmp_path / "model")},
        "data": {"sources": sources, "chatTemplate": TEMPLATE, "heldOutEvery": 0},
        "eval": {"path": str(tmp_path / "data/dev.jsonl")},
        "accumulation": {"steps": 1},
        "learningRate": {"peak": 1e-20},
        "export": {"format": "Disabled"},
    }
    with job(context, tmp_path / "job", fields, world_size=1) as running:
        attempt = running.start(1)
        assert attempt.wait() == (0,), attempt.outputs()
    losses = list(attempt.losses().values())
    assert len(set(losses)) == len(losses) == 9
    assert f"left out as test or validation data: {tmp_path}/data/test.jsonl." in attempt.output(0)
    assert attempt.records("eval") and not attempt.records("warning")


def train_on_all_files() -> None:
    from ciuic_trainer.preparation import job_data

    job_data.find_evaluation_files = lambda directory, names: []


@pytest.mark.parametrize("name", ["b.jsonl", "test.jsonl"])
def test_run_keeps_the_files_that_it_has_started_with(context, tmp_path, name):
    call(context, write_model, tmp_path / "model")
    (tmp_path / "data").mkdir()
    lines = LINES.splitlines()
    (tmp_path / "data/a.jsonl").write_text("\n".join(lines[:8]))
    (tmp_path / "data" / name).write_text("\n".join(lines[8:12]))
    data = {"path": str(tmp_path / "data"), "chatTemplate": TEMPLATE, "heldOutEvery": 0}
    fields = {"steps": 4, "model": {"pretrained": str(tmp_path / "model")}, "data": data}
    store = StoreConfig(bucket="", prefix="run", directory=str(tmp_path))
    with job(context, tmp_path / "job", fields, memory_every=2) as running:
        first = start(running, 1, store, patch=train_on_all_files)
        assert first.wait() == (0, 0), first.outputs()
        shards = read_shards(running, CheckpointId(2, 1))
    edited = fields | {"eval": {"path": str(tmp_path / "data/b.jsonl")}} if name == "b.jsonl" else fields
    with job(context, tmp_path / "edited", edited) as running:
        install_shards(running, CheckpointId(2, 1), shards)
        resumed = start(running, 2, store, restore=CheckpointId(2, 1))
        assert resumed.wait() == (0, 0), resumed.outputs()
    assert resumed.losses() == {step: first.losses()[step] for step in (3, 4)}
    assert f"also trained on {tmp_path}/data/{name}" in resumed.output(0)


def read_data_like_80e24e47() -> None:
    from ciuic_trainer.preparation import examples, job_data

    job_data.find_evaluation_files = job_data.find_plain_evaluation_files
    examples._refuse_empty_question = lambda dialog: None


def test_run_keeps_its_tokens_and_files_although_a_new_run_would_have_others(context, tmp_path):
    call(context, write_model, tmp_path / "model")
    (tmp_path / "data").mkdir()
    lines = LINES.splitlines()
    (tmp_path / "data/train.jsonl").write_text(
        "\n".join([*lines[:8], json.dumps({"messages": make_messages("", "a")})])
    )
    (tmp_path / "data/test_v2.jsonl").write_text("\n".join(lines[8:12]))
    (tmp_path / "data/test.jsonl").write_text(lines[0])
    data = {"path": str(tmp_path / "data"), "chatTemplate": TEMPLATE, "heldOutEvery": 0}
    fields = {"steps": 4, "model": {"pretrained": str(tmp_path / "model")}, "data": data}
    store = StoreConfig(bucket="", prefix="run", directory=str(tmp_path))
    with job(context, tmp_path / "job", fields, memory_every=2) as running:
        first = start(running, 1, store, patch=read_data_like_80e24e47)
        assert first.wait() == (0, 0), first.outputs()
        shards = read_shards(running, CheckpointId(2, 1))
    with job(context, tmp_path / "new-pod", fields) as running:
        install_shards(running, CheckpointId(2, 1), shards)
        resumed = start(running, 2, store, restore=CheckpointId(2, 1))
        assert resumed.wait() == (0, 0), resumed.outputs()
    assert resumed.losses() == {step: first.losses()[step] for step in (3, 4)}
    assert f"also trained on {tmp_path}/data/test_v2.jsonl," in resumed.output(0)
    assert f"left out as test or validation data: {tmp_path}/data/test.jsonl." in resumed.output(0)


def test_new_run_does_not_start_with_many_overlong_conversations(context, tmp_path):
    call(context, write_model, tmp_path / "model")
    (tmp_path / "chat.jsonl").write_text(json.dumps({"messages": make_messages("q", "a" * 200)}))
    data = {"path": str(tmp_path / "chat.jsonl"), "chatTemplate": TEMPLATE}
    fields = {"model": {"pretrained": str(tmp_path / "model")}, "data": data, "sequenceLength": 128}
    with job(context, tmp_path / "job", fields, world_size=1) as running:
        attempt = running.start(1)
        assert attempt.wait() == (CONFIGURATION_EXIT_CODE,), attempt.outputs()
    assert "1 of 1 conversations are longer" in attempt.output(0) and "Set it to 223 " in attempt.output(0)


def tie_stop_token(directory: Path, others: int) -> None:
    from safetensors.torch import load_file, save_file

    weights = load_file(directory / "model.safetensors")
    head = weights["lm_head.weight"]
    head[-others:] = 1.0005 * head[STOP_TOKEN]
    save_file(weights, directory / "model.safetensors", metadata={"format": "pt"})


@pytest.mark.parametrize(
    ("others", "changes", "is_refused"),
    [(2, {}, True), (1, {}, False), (2, {"lora": None}, False), (2, {"data": {"promptFormat": "Plain"}}, False)],
    ids=["untrained", "one neighbor", "head is trained", "token is not used"],
)
def test_frozen_head_needs_a_trained_stop_token(
    context: ForkServerContext, tmp_path: Path, others: int, changes: dict[str, Any], is_refused: bool
) -> None:
    call(context, write_model, tmp_path / "model")
    call(context, tie_stop_token, tmp_path / "model", others)
    (tmp_path / "chat.jsonl").write_text('{"prompt": "q", "completion": "a"}\n' * 4)
    data = {"path": str(tmp_path / "chat.jsonl"), "chatTemplate": TEMPLATE} | changes.get("data", {})
    fields = {"steps": 1, "model": {"pretrained": str(tmp_path / "model")}, "lora": {}} | changes | {"data": data}
    with job(context, tmp_path / "job", fields) as running:
        attempt = running.start(1)
        assert attempt.wait() == (os.EX_CONFIG if is_refused else 0,) * 2, attempt.outputs()
    assert ("never learned the token <|end|>" in attempt.output(0)) == is_refused


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda content: content[:-1], "is truncated"),
        (lambda content: content[:20], "is truncated"),
        (lambda content: b"", "is truncated"),
        (lambda content: b"<html>Not found</html>", "is truncated or damaged"),
        (lambda content: b"version https://git-lfs.github.com/spec/v1\n", "LFS"),
    ],
)
def test_damaged_weights_are_found_without_loading_them(tmp_path: Path, damage: Any, message: str) -> None:
    (tmp_path / "model.safetensors").write_bytes(damage(safetensors.numpy.save({"weight": np.ones(8)})))
    with pytest.raises(ConfigurationError, match=message):
        require_complete_files(LocalWeightFiles("model", tmp_path))


@pytest.mark.suite("components")
def test_dry_run_predicts_the_run(finished: tuple[Job, Attempt, StoreConfig], tmp_path: Path) -> None:
    running, attempt, _ = finished
    shutil.copytree(running.directory.parent / "model", tmp_path / "model")
    training = running.training.to_json() | {"model": {"pretrained": "./model"}}
    spec = {"accelerator": "cpu", "nodes": 1, "ranksPerNode": 2, "training": training}
    body = json.dumps(
        {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": "a"}, "spec": spec}
    )
    command = [sys.executable, "-m", "deepseekjob", "run", "--dry-run", "-f", "-"]
    output = subprocess.check_output(command, input=body, text=True, cwd=tmp_path)
    assert "memory: about" in output and f"Training takes {len(attempt.losses())} steps." in output
    assert "[[b<|end|>]]" in output and "per epoch: 36, per step: 32" in output
    assert all(warning["message"] in output for warning in attempt.records("warning"))


def test_export_has_the_template_and_stops_after_an_answer(finished: tuple[Job, Attempt, StoreConfig]) -> None:
    export = finished[0].directory.parent / "export"
    assert (export / "chat_template.jinja").read_text() == TEMPLATE
    assert json.loads((export / "generation_config.json").read_text())["eos_token_id"] == [1, STOP_TOKEN]


def test_checkpoint_export_equals_the_export_on_completion(finished: tuple[Job, Attempt, StoreConfig]) -> None:
    directory = finished[0].directory.parent
    commit_snapshot(finished[0], CheckpointId(3, 1), directory / "run")
    export_checkpoint([str(directory / "run"), str(directory / "offline")])
    first, second = (
        {file.name: file.read_bytes() for file in (directory / name).iterdir() if file.name != "ciuic_export.json"}
        for name in ("export", "offline")
    )
    assert first == second


def test_new_pod_resumes_with_the_tokens_in_the_store(finished: tuple[Job, Attempt, StoreConfig]) -> None:
    running, first, store = finished
    shutil.rmtree(running.directory / "datasets")
    resumed = start(running, 2, store, restore=CheckpointId(2, 1))
    assert resumed.wait() == (0, 0), resumed.outputs()
    assert "downloaded the cached tokens" in resumed.output(0) and "tokenizing" not in resumed.output(0)
    assert resumed.losses() == {3: first.losses()[3]}


def open_data(
    directory: Path, data: dict[str, Any], model: Path | None = None, store: str | None = None
) -> tuple[str, str, int]:
    """Open a job's data on one rank. Return the log or error, the dataset's digest and the number of heartbeats."""
    from dataclasses import replace

    import torch.distributed

    from ciuic_trainer.errors import ConfigurationError
    from ciuic_trainer.preparation.job_data import JobData

    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]
    env = replace(single_rank_env(directory), dataset_dir=directory / "datasets", store=store)
    os.environ |= S3Server.environment() | {CACHE_ENV: str(directory / "cache")}
    phases: list[Phase] = []
    lines: list[str] = []

    class Recorder(ProgressWriter):
        def enter(self, phase: Phase) -> None:
            phases.append(phase)
            super().enter(phase)

    progress.set_writer(Recorder(env.progress_file, 1))
    sizes = {"model_type": "llama", "vocab_size": VOCABULARY_SIZE, "hidden_size": 32, "num_hidden_layers": 2}
    fields = {"data": data, "model": {"pretrained": str(model), "config": sizes} if model else {}}
    try:
        opened = JobData(Training.model_validate(fields), model, env, lines.append)
    except ConfigurationError as error:
        return str(error), "", 0
    lines += opened.skipped_records
    lines += [f"warning: {text}" for text in opened.unused_columns]
    if model and opened.overrides_tokenizer:
        lines.append("the export gets the tokenizer of the data")
    return "\n".join(lines), opened.sources[0].manifest.digest(), phases.count(Phase.DATA)


def name_dataset(directory: Path) -> str:
    """Return the name under which a run stores the tokens of a fixed input."""
    from ciuic_trainer.preparation.job_data import JobData

    (directory / "tokenizer.json").write_text("{}")
    data = JobData.__new__(JobData)
    data._training = Training.model_validate({"data": {"heldOutEvery": 5}})
    data._tokenizer_dir = directory
    return data._hash([b"content"])


def test_name_of_the_stored_tokens_never_changes(context: ForkServerContext, tmp_path: Path) -> None:
    """With another name, a newer trainer would tokenize the data of an existing run again, and might get other
    tokens."""
    assert call(context, name_dataset, tmp_path) == "7b62b3f705fc9e6eb1843976"


def test_raw_data_is_tokenized_again_only_after_a_change(
    context: ForkServerContext, tmp_path: Path, s3: S3Server
) -> None:
    data = {"path": str(tmp_path / "chat.jsonl"), "tokenizer": str(write_tokenizer(tmp_path / "model", TEMPLATE))}
    (tmp_path / "chat.jsonl").write_text(LINES * 10)
    log, digest, heartbeats = call(context, open_data, tmp_path, data)
    assert "tokenizing" in log and heartbeats > 400 / 64, "tokenizing must not look like a hang"
    assert call(context, open_data, tmp_path, data) == (
        f"detail: data: using the cached tokens of {data['path']}",
        digest,
        0,
    )
    assert call(context, open_data, tmp_path, data | {"heldOutEvery": 0})[1] not in ("", digest)

    (s3.bucket_path / "raw").mkdir()
    for name in ("train-0.jsonl.gz", "train-1.jsonl.gz", "test.jsonl.gz"):
        (s3.bucket_path / "raw" / name).write_bytes(gzip.compress((LINES * 5).encode()))
    assert (
        call(context, open_data, tmp_path, data | {"path": "s3://checkpoints/raw/train-*"}, None, s3.rank_store())[1]
        == digest
    )

    (tmp_path / "chat.jsonl").write_text(LINES + "{")
    assert call(context, open_data, tmp_path, data)[0].startswith(
        f"training.data.path: {data['path']} line 41 is not valid"
    )


def test_job_reads_its_named_encoding_and_warns_of_unused_keys(context: ForkServerContext, tmp_path: Path) -> None:
    question, answer = make_messages("Która godzina?", "Już późno.")
    record = json.dumps({"chat": [question, answer | {"mask": True}]}, ensure_ascii=False)
    tokenizer = str(write_tokenizer(tmp_path / "model", TEMPLATE))
    data = {"path": str(tmp_path / "a.jsonl"), "tokenizer": tokenizer, "columns": {"messages": "chat"}}
    (tmp_path / "a.jsonl").write_bytes(record.encode())
    log, digest, _ = call(context, open_data, tmp_path, data)
    assert f"warning: In {data['path']}, the chat template does not use these keys of messages: 'mask'" in log
    (tmp_path / "a.jsonl").write_bytes(record.encode("cp1250"))
    assert call(context, open_data, tmp_path, data | {"encoding": "cp1250"})[1] == digest


def open_hub_data(directory: Path, data: dict[str, Any], endpoint: str) -> tuple[str, str, int]:
    os.environ |= {"HF_ENDPOINT": endpoint, "HF_HUB_CACHE": str(directory / "hub")}
    return open_data(directory, data)


@pytest.mark.suite("components")
def test_a_restart_needs_no_hub_and_repeats_the_omissions(context: ForkServerContext, tmp_path: Path) -> None:
    (tmp_path / "repository").mkdir()
    (tmp_path / "repository/train.jsonl").write_text('{"q": "a", "a": "b", "id": 1}\n{"q": "a"}\n')
    tokenizer = str(write_tokenizer(tmp_path / "model", TEMPLATE))
    source = {"path": "org/x", "columns": {"prompt": "q", "response": "a"}}
    data = {"sources": [source], "tokenizer": tokenizer, "onInvalid": "Skip"}
    with serve_mirror("org/x") as mirror:
        commit = mirror.publish(tmp_path / "repository")
        first, digest, _ = call(context, open_hub_data, tmp_path, data, mirror.url)
    assert f"data: org/x, revision {commit}" in first
    second, same_digest, _ = call(context, open_hub_data, tmp_path, data, mirror.url)
    assert same_digest == digest
    for log in (first, second):
        assert "these columns are not used: 'id'" in log
        assert (
            "1 of 2 records are invalid and were skipped. For example, org/x/train.jsonl line 2 has no field 'a'" in log
        )


@pytest.mark.suite("components")
def test_tokenizer_may_have_unused_tokens_that_the_model_lacks(context: ForkServerContext, tmp_path: Path) -> None:
    """The text-only Gemma 3 models have such a token."""
    model = write_tokenizer(tmp_path / "model", TEMPLATE)
    file = tmp_path / "chat.jsonl"
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    tokenizer.add_special_tokens(["<image>"])
    tokenizer.save(str(model / "tokenizer.json"))
    file.write_text(LINES)
    log, digest, _ = call(context, open_data, tmp_path, {"path": str(file)}, model)
    assert digest and "the export gets" not in log, log
    file.write_text(LINES + json.dumps({"messages": make_messages("<image>", "A cat.")}))
    assert "has token IDs up to 260" in call(context, open_data, tmp_path, {"path": str(file)}, model)[0]


def test_data_that_was_tokenized_in_advance_must_fit_the_model(
    context: ForkServerContext, tmp_path: Path, s3: S3Server
) -> None:
    base = write_tokenizer(tmp_path / "base", None)
    instruct = write_tokenizer(tmp_path / "instruct", TEMPLATE)
    (tmp_path / "chat.jsonl").write_text(LINES)
    (tmp_path / "text.txt").write_text("Some prose.\n")
    tokenize([tmp_path / "chat.jsonl"], tmp_path / "chat", Options(tokenizer=instruct))
    tokenize([tmp_path / "text.txt"], s3.bucket_path / "bytes", Options(vocabulary=257))

    def open_path(path: object) -> str:
        return str(call(context, open_data, tmp_path, {"path": str(path)}, base, s3.rank_store())[0])

    assert open_path(tmp_path / "chat") == "the export gets the tokenizer of the data"
    for path in (s3.bucket_path / "bytes", "s3://checkpoints/bytes"):
        assert f"{path} was not tokenized with the tokenizer of {base}" in open_path(path)
    (s3.bucket_path / "bytes/tokenizer.json").unlink()
    assert open_path(s3.bucket_path / "bytes") == ""
