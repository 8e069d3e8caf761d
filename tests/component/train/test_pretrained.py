"""Tests finding a pretrained model, deriving its sizes, and loading its FP8 weights."""

import json
import os
import shutil
from dataclasses import replace
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, Qwen2Config

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.model import Model
from ciuic_api.training.spec import Training
from ciuic_trainer.commands import export
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.export import writer
from ciuic_trainer.export.source_tensors import quantize_fp4
from ciuic_trainer.model import quantized
from ciuic_trainer.model.build import allocate_weights, build_transformers_config, build_without_matrices
from ciuic_trainer.model.hf_names import FileTensor
from ciuic_trainer.model.pretrained import WeightIndex, read_tensors, unpack_fp4
from ciuic_trainer.model.weight_files import INDEX, LocalWeightFiles, read_headers
from ciuic_trainer.pretrained import hub, shared_download
from ciuic_trainer.pretrained.model_files import compute_revision
from ciuic_trainer.pretrained.source import Pretrained, resolve_model
from tests.component.train.jobs import SHORT_RUN, commit_snapshot, training
from tests.support.fakes.hub import serve_mirror
from tests.support.processes.ranks import job, single_rank_env
from tools.processes.s3_server import S3Server

BLOCK = (24, 40)
"""Neither size divides the dimensions of the Tiny model, so the last blocks are incomplete."""
LLAMA = {"model_type": "llama", "vocab_size": 64, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
REMOTE_CODE = """
from pathlib import Path
from transformers import LlamaConfig, LlamaForCausalLM
Path({marker!r}).touch()
class Config(LlamaConfig):
    model_type = "custom"
class Model(LlamaForCausalLM):
    config_class = Config
"""


def quantize(weight: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return a matrix in FP8, its scales, and the fp32 values that they represent."""
    rows, columns = BLOCK
    values = torch.empty_like(weight, dtype=torch.float8_e4m3fn)
    restored = torch.empty_like(weight)
    scales = torch.empty(-(-weight.shape[0] // rows), -(-weight.shape[1] // columns))
    for i in range(scales.shape[0]):
        for j in range(scales.shape[1]):
            block = slice(i * rows, (i + 1) * rows), slice(j * columns, (j + 1) * columns)
            scales[i, j] = weight[block].abs().max() / 448
            values[block] = (weight[block] / scales[i, j]).to(values.dtype)
            restored[block] = values[block].float() * scales[i, j]
    return values, scales, restored


def save_like_deepseek_v3(published: Path, dequantized: Path) -> None:
    """Save the Tiny model in the form in which DeepSeek-V3 is published, and the equivalent fp32 model."""
    AutoModelForCausalLM.from_config(build_transformers_config(Model(), 64)).save_pretrained(dequantized)
    shutil.copytree(dequantized, published)
    tensors = load_file(dequantized / "model.safetensors")
    stored = tensors | {"model.layers.3.eh_proj.weight": torch.zeros(4, 4)}  # A multi-token prediction layer.
    for name in [name for name in tensors if "proj" in name]:
        stored[name], stored[f"{name}_scale_inv"], tensors[name] = quantize(tensors[name])
    save_file(stored, published / "model.safetensors")
    save_file(tensors, dequantized / "model.safetensors", metadata={"format": "pt"})
    config = json.loads((published / "config.json").read_text())
    config |= {"quantization_config": {"quant_method": "fp8", "fmt": "e4m3", "weight_block_size": BLOCK}}
    config |= {"auto_map": {"AutoModelForCausalLM": "modeling.Model"}, "num_nextn_predict_layers": 1}
    (published / "config.json").write_text(json.dumps(config))
    (published / "modeling.py").write_text("raise SystemExit('downloaded code was run')")
    (published / "tokenizer_config.json").write_text('{"chat_template": "first"}')


def use_mirror(url: str, cache: Path) -> None:
    os.environ |= {"HF_ENDPOINT": url, "HF_HUB_CACHE": str(cache)}


@pytest.mark.suite("components")
def test_fp8_model_from_a_mirror_trains_resumes_and_exports(
    context: ForkServerContext, data: Path, tmp_path: Path, s3: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    published, moved, dequantized = (tmp_path / name for name in ("published", "moved", "dequantized"))
    save_like_deepseek_v3(published, dequantized)
    shutil.copytree(published, moved)
    (moved / "tokenizer_config.json").write_text('{"chat_template": "second"}')
    exported = s3.bucket_path / "exported"
    settings = {
        "model": {"pretrained": "org/tiny"},
        "expertParallel": 2,
        "export": {"path": "s3://checkpoints/exported"},
    }
    fields = training(data, **SHORT_RUN | settings | {"steps": 2})
    with serve_mirror("org/tiny") as mirror, job(context, tmp_path, fields, memory_every=1) as running:
        commit = mirror.publish(published)
        first = running.start(1, patch=partial(use_mirror, mirror.url, tmp_path / "cache"), store=s3.rank_store())
        assert first.wait() == (0, 0), first.outputs()
        assert mirror.requests.count(f"GET /org/tiny/resolve/{commit}/model.safetensors") == 1
        weights = load_file(exported / "model.safetensors")

        mirror.publish(moved)
        mirror.requests.clear()
        new_pod = partial(use_mirror, mirror.url, tmp_path / "empty-cache")
        second = running.start(2, restore=CheckpointId(1, 1), patch=new_pod, store=s3.rank_store())
        assert second.wait() == (0, 0), second.outputs()
        assert [request for request in mirror.requests if commit not in request] == []

        commit_snapshot(running, CheckpointId(2, 2), tmp_path / "run")
        monkeypatch.setenv("HF_ENDPOINT", mirror.url)
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "offline-cache"))
        export.main([str(tmp_path / "run"), str(tmp_path / "offline")])
    for file in exported.iterdir():
        is_same = file.read_bytes() == (tmp_path / "offline" / file.name).read_bytes()
        assert is_same or file.name == "ciuic_export.json", f"ciuic-export wrote a different {file.name}"

    assert json.loads((exported / "ciuic_export.json").read_text())["revision"] == commit
    for name in ("tokenizer_config.json", "modeling.py", "generation_config.json"):
        assert (exported / name).read_bytes() == (published / name).read_bytes()
    config = json.loads((published / "config.json").read_text())
    del config["quantization_config"]
    assert json.loads((exported / "config.json").read_text()) == config
    torch.testing.assert_close(load_file(exported / "model.safetensors"), weights, rtol=0, atol=0)
    initial = load_file(dequantized / "model.safetensors")
    assert torch.equal(weights.pop("model.layers.3.eh_proj.weight"), torch.zeros(4, 4))
    torch.testing.assert_close(weights, initial, rtol=0, atol=0.012)  # Two updates move a weight at most this far.
    assert not torch.equal(weights["lm_head.weight"], initial["lm_head.weight"])


def act_as_pod(url: str, directory: Path) -> None:
    """Give this rank its own cache, use small files and batches, and print the files that it exports."""
    use_mirror(url, directory / f"cache-{os.environ['RANK']}")
    patch = pytest.MonkeyPatch()
    save = writer._save_files
    patch.setattr(writer, "MAX_FILE_BYTES", 200_000)
    patch.setattr(shared_download, "ROUND_BYTES", 100_000)
    patch.setattr(writer, "_save_files", lambda *arguments: (save(*arguments), print("SAVED", flush=True)))


def split_weights(published: Path) -> dict[str, torch.Tensor]:
    """Spread the tensors of a model over three files, and return them."""
    stored = load_file(published / "model.safetensors")
    files = {name: f"part-{number % 3}.safetensors" for number, name in enumerate(stored)}
    for file in set(files.values()):
        save_file({name: stored[name] for name in stored if files[name] == file}, published / file)
    (published / INDEX).write_text(json.dumps({"weight_map": files}))
    return stored


def load_files(directory: Path) -> dict[str, torch.Tensor]:
    return {name: value for file in directory.glob("*.safetensors") for name, value in load_file(file).items()}


@pytest.mark.suite("components")
def test_pods_share_the_download_and_the_export(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    published = tmp_path / "published"
    exported = tmp_path / "exported"
    save_like_deepseek_v3(published, tmp_path / "dequantized")
    stored = split_weights(published)
    settings = {
        "steps": 1,
        "model": {"pretrained": "org/tiny", "biasUpdateRate": 0},
        "learningRate": {"peak": 0},
        "export": {"path": str(exported), "dtype": "fp8"},
    }
    with serve_mirror("org/tiny") as mirror, job(context, tmp_path, training(data, **SHORT_RUN | settings)) as running:
        commit = mirror.publish(published)
        attempt = running.start(1, patch=partial(act_as_pod, mirror.url, tmp_path), local_rank=0, local_world_size=1)
        assert attempt.wait() == (0, 0), attempt.outputs()
    downloads = [
        request for request in mirror.requests if request.startswith("GET") and request.endswith("safetensors")
    ]
    assert sorted(downloads) == [f"GET /org/tiny/resolve/{commit}/part-{number}.safetensors" for number in range(3)]
    assert all("SAVED" in attempt.output(rank) for rank in (0, 1))
    tensors = load_files(exported)
    assert json.loads((exported / INDEX).read_text())["weight_map"].keys() == tensors.keys() == stored.keys()
    for name, value in stored.items():
        assert tensors[name].dtype == value.dtype
        torch.testing.assert_close(tensors[name].float(), value.float(), rtol=1e-6, atol=0)


@pytest.mark.suite("components")
def test_lora_on_two_pods_resumes_and_merges_a_model_from_a_hub(
    context: ForkServerContext, data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    published = tmp_path / "published"
    exported = tmp_path / "exported"
    save_like_deepseek_v3(published, tmp_path / "dequantized")
    split_weights(published)
    merged_export = {"path": str(exported), "format": "Merged"}
    settings = {"steps": 2, "model": {"pretrained": "org/tiny"}, "lora": {"rank": 2}, "export": merged_export}
    fields = training(data, **SHORT_RUN | settings)
    with serve_mirror("org/tiny") as mirror, job(context, tmp_path, fields, memory_every=1) as running:
        mirror.publish(published)
        for number, restore in ((1, None), (2, CheckpointId(1, 1))):
            shutil.rmtree(exported, ignore_errors=True)
            new_pod = partial(act_as_pod, mirror.url, tmp_path / f"pods-{number}")
            attempt = running.start(number, restore, new_pod, local_rank=0, local_world_size=1)
            assert attempt.wait() == (0, 0), attempt.outputs()
            assert all("SAVED" in attempt.output(rank) for rank in (0, 1))
        assert attempt.losses()[2] == running.started[0].losses()[2]
        downloads = [line for line in mirror.requests if line.startswith("GET") and line.endswith("safetensors")]
        assert len(downloads) == 2 * 3, "the new pods of each attempt download every file once in total"

        commit_snapshot(running, CheckpointId(2, 2), tmp_path / "run")
        monkeypatch.setenv("HF_ENDPOINT", mirror.url)
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "offline-cache"))
        export.main([str(tmp_path / "run"), str(tmp_path / "offline")])
    merged = load_files(exported)
    initial = load_files(tmp_path / "dequantized")
    torch.testing.assert_close(merged, load_files(tmp_path / "offline"), rtol=0, atol=1e-7)
    changed = {name for name, values in initial.items() if not torch.equal(values, merged[name])}
    assert changed == {name for name in initial if "proj" in name and ".experts." not in name}


def test_each_pod_needs_room_only_for_its_missing_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = tmp_path / "model/snapshots/commit"
    directory.mkdir(parents=True)
    (directory / "cached").touch()
    sizes = {"cached": 900, "a": 1, "b": 20, "c": 4}
    monkeypatch.setattr(hub, "list_file_sizes", lambda *_: sizes)
    pods = [replace(single_rank_env(tmp_path), rank=rank, world_size=4, local_world_size=2) for rank in (0, 2)]
    needs = [shared_download.plan_download("org/tiny", directory, list(sizes), env) for env in pods]
    assert [need.size_bytes for need in needs] == [20, 5]


@pytest.mark.parametrize(("start", "length"), [(0, 5000), (0, 1), (99, 2), (2350, 151), (4999, 1)])
def test_any_partition_of_an_fp8_matrix_is_dequantized(tmp_path: Path, start: int, length: int) -> None:
    layer = torch.nn.Linear(100, 50, bias=False).requires_grad_(False)
    values, scales, expected = quantize(layer.weight)
    save_file({"weight": values, "weight_scale_inv": scales}, tmp_path / "model.safetensors")
    files = LocalWeightFiles("model", tmp_path)
    partition = torch.empty(length)
    parts = [FileTensor("weight", (50, 100))]
    read_tensors(files, list(WeightIndex(files, layer, BLOCK).plan_reads(parts, start, partition)))
    assert torch.equal(partition, expected.flatten()[start : start + length])
    for block in (None, (128, 128)):
        with pytest.raises(ConfigurationError, match="has weight in FP8, but no weight_scale_inv that matches"):
            list(WeightIndex(files, layer, block).plan_reads(parts, start, partition))


@pytest.mark.parametrize(("start", "length"), [(0, 128), (1, 2), (31, 34), (127, 1)])
def test_any_partition_of_an_fp4_matrix_is_dequantized(tmp_path: Path, start: int, length: int) -> None:
    packed = torch.tensor([0x21, 0x7F], dtype=torch.uint8).repeat(2, 16).view(torch.int8)
    scales = torch.tensor([[1.0, 2.0], [4.0, 0.5]])
    save_file({"w1.weight": packed, "w1.scale": scales.to(torch.float8_e8m0fnu)}, tmp_path / "model.safetensors")
    files = LocalWeightFiles("model", tmp_path)
    partition = torch.empty(length)
    reads = WeightIndex(files, None, BLOCK).plan_reads([FileTensor("w1.weight", (2, 64))], start, partition)
    read_tensors(files, list(reads))
    expected = torch.tensor([0.5, 1.0, -6.0, 6.0]).repeat(32) * scales.flatten().repeat_interleave(32)
    assert torch.equal(partition, expected[start : start + length])


def test_quantized_model_computes_as_one_with_rounded_matrices(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Qwen, and so the R1 distills, have biases in their linear layers. A new model's are zero."""
    from bitsandbytes.functional import dequantize_4bit, quantize_4bit

    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = Qwen2Config(vocab_size=32, hidden_size=64, intermediate_size=64, num_hidden_layers=1, **heads)
    torch.manual_seed(0)
    reference = AutoModelForCausalLM.from_config(config).requires_grad_(False)
    for parameter in reference.parameters():
        parameter.normal_(std=0.3)
    reference.save_pretrained(tmp_path)
    for parameter in reference.model.layers.parameters():
        if parameter.dim() == 2:
            parameter.copy_(dequantize_4bit(*quantize_4bit(parameter, quant_type="nf4", compress_statistics=True)))

    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 1)
    model = build_without_matrices(config).requires_grad_(False)
    quantized.remove_quantized_weights(model, torch.device("cpu"), torch.float32)
    allocate_weights(model, torch.device("cpu"), torch.float32)
    model.load_state_dict(reference.state_dict(), strict=False)  # The model has no place for the matrices.
    quantized.load_quantized_weights(model, LocalWeightFiles("the model", tmp_path), None)

    tokens = torch.arange(16).view(2, 8)
    torch.testing.assert_close(model(tokens).logits, reference(tokens).logits)


def test_fp4_rounding_keeps_a_matrix_that_grew_slightly() -> None:
    published = torch.tensor([0.5, 1.5, -3.0, 6.0]).repeat(2, 8) * torch.tensor([[1.0], [0.25]])
    for matrix, expected in ((published * 1.01, published), (published * 2, published * 2), (published * 0,) * 2):
        packed, scales = quantize_fp4(matrix, torch.float8_e8m0fnu)
        assert torch.equal(unpack_fp4(packed.view(torch.uint8).flatten()).view(2, 32) * scales.float(), expected)


def resolve(directory: Path, stored: dict[str, Any], model: dict[str, Any] | None = None, **fields: Any) -> Training:
    (directory / "config.json").write_text(json.dumps(stored))
    spec = Training.model_validate({"steps": 1, "model": {"pretrained": str(directory), **(model or {})}, **fields})
    return resolve_model(spec, Pretrained(spec.model, directory, "", lambda: LocalWeightFiles("", directory)))


def test_sizes_come_from_the_pretrained_config(tmp_path: Path) -> None:
    gpt2 = resolve(tmp_path, {"model_type": "gpt2", "n_positions": 512}, learningRate={"peak": 1e-5}).model
    assert gpt2.dimensions()[:4] == (50257, 768, 12, 124_439_808 - 512 * 768)
    assert gpt2.max_sequence_length() == 512
    lite = Model.model_validate({"preset": "DeepSeek-V2-Lite"})
    stored = build_transformers_config(lite, 4096).to_dict() | {"aux_loss_alpha": 0.001}
    resolved = resolve(tmp_path, stored, {"config": {"rope_theta": 5}}, learningRate={"peak": 1e-5}, expertParallel=8)
    assert resolved.model.architecture() == lite.architecture()
    assert resolved.get_aux_loss_coefficient() == 0.001


def test_expert_parallelism_shrinks_the_gathered_layer_of_any_model(tmp_path: Path) -> None:
    sizes = {"num_hidden_layers": 2, "hidden_size": 2048, "num_experts": 128, "moe_intermediate_size": 768}
    fields: dict[str, Any] = {"learningRate": {"peak": 1e-5}, "expertParallel": 8}
    model = resolve(tmp_path, {"model_type": "qwen3_moe", **sizes}, **fields).model
    assert model.dimensions().layer_parameters - model.dimensions(8).layer_parameters == 112 * 3 * 2048 * 768


@pytest.mark.parametrize(
    ("stored", "model", "fields", "message"),
    [
        ({}, {"config": {"hidden_size": 64}}, {}, "hidden_size is 16 in .* and 64 in training.model; remove it"),
        ({}, {}, {"expertParallel": 2}, "expertParallel is 2, but .* llama, which has no experts"),
        ({}, {}, {"auxLossCoefficient": 0.1}, "auxLossCoefficient applies only to deepseek_v2 and deepseek_v3"),
        (
            {"vocab_size": 4_000_000},
            {},
            {"learningRate": {"peak": 0.006}},
            "learningRate.peak is .*, which would destroy the weights",
        ),
        ({"quantization_config": {"quant_method": "awq"}}, {}, {}, "is quantized with awq, but only FP8"),
        ({"model_type": "vit"}, {}, {}, "'vit', for which transformers has no causal language model; choose another"),
        ({"model_type": "gemma3"}, {}, {}, "choose a text-only causal language model"),
    ],
)
def test_settings_that_do_not_fit_the_model_are_rejected(
    tmp_path: Path, stored: dict[str, Any], model: dict[str, Any], fields: dict[str, Any], message: str
) -> None:
    with pytest.raises(ConfigurationError, match=message):
        resolve(tmp_path, LLAMA | stored, model, **fields)


def test_model_code_runs_only_with_permission(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))
    marker = tmp_path / "was-run"
    (tmp_path / "code.py").write_text(REMOTE_CODE.format(marker=str(marker)))
    stored = LLAMA | {"auto_map": {"AutoConfig": "code.Config", "AutoModelForCausalLM": "code.Model"}}
    resolve(tmp_path, stored | {"_attn_implementation_internal": "org/kernel"}, {"trustRemoteCode": True})
    with pytest.raises(ConfigurationError, match=r"set training\.model\.trustRemoteCode: true"):
        resolve(tmp_path, stored | {"model_type": "custom"})
    assert not marker.exists()
    assert (
        resolve(tmp_path, stored | {"model_type": "custom"}, {"trustRemoteCode": True}).model.dimensions().layers == 1
    )
    assert marker.exists()


def test_changed_config_is_detected_on_resume(tmp_path: Path) -> None:
    config_file = tmp_path / "config.json"
    config_file.write_text("{}")
    revision = compute_revision("/model", config_file, None)
    assert compute_revision("/model", config_file, revision) == revision
    config_file.write_text('{"rope_theta": 1}')
    with pytest.raises(ConfigurationError, match="has changed since the checkpoint was written"):
        compute_revision("/model", config_file, revision)


def test_git_lfs_pointer_is_named(tmp_path: Path) -> None:
    (tmp_path / "model.safetensors").write_text("version https://git-lfs.github.com/spec/v1\n")
    with pytest.raises(ConfigurationError, match=r"/model/model\.safetensors is only a Git LFS pointer.*git lfs pull"):
        list(read_headers(LocalWeightFiles("/model", tmp_path)))


def test_download_errors_name_the_remedy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model/config.json").write_text("{}")
    heartbeats: list[None] = []
    download = partial(hub.download_model_files, on_progress=lambda: heartbeats.append(None))
    with serve_mirror("org/tiny") as mirror:
        commit = mirror.publish(tmp_path / "model")
        monkeypatch.setenv("HF_ENDPOINT", mirror.url)
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "cache"))
        with pytest.raises(ConfigurationError, match="has no model org/typo; correct the name"):
            download("org/typo", None)
        with pytest.raises(ConfigurationError, match="org/tiny has no revision v2"):
            download("org/tiny", "v2")
        assert download("org/tiny", None).name == commit
    assert heartbeats
    assert download("org/tiny", commit).name == commit, "a restart in the same pod does not need the Hub"
    with pytest.raises(ConfigurationError, match=r"cannot download org/other from http.* the proxy and HF_ENDPOINT"):
        download("org/other", None)
