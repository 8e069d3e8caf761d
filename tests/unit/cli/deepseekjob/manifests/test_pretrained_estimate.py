"""Tests that the plugin estimates the memory of a pretrained model from its config.json."""

import json
import socket
from pathlib import Path

import pytest

from deepseekjob.manifests import pretrained
from deepseekjob.manifests.validation import describe_memory
from tests.support.fakes.hub import serve_mirror
from tests.support.fakes.modelscope import serve_modelscope

QWEN_7B = {"model_type": "qwen2", "vocab_size": 152064, "hidden_size": 3584, "num_hidden_layers": 28}
QWEN_7B |= {"intermediate_size": 18944, "num_attention_heads": 28, "num_key_value_heads": 4}


def describe(name: str) -> str:
    training = {"steps": 1, "model": {"pretrained": name}}
    return describe_memory({"spec": {"nodes": 8, "accelerator": "nvidia", "training": training}}) or ""


def test_each_source_gives_the_estimate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "config.json").write_text(json.dumps(QWEN_7B))
    with serve_mirror("org/x") as hub, serve_modelscope("org/x") as modelscope:
        for variable, mirror in (("HF_ENDPOINT", hub), ("MODELSCOPE_ENDPOINT", modelscope)):
            mirror.publish(tmp_path)
            monkeypatch.setenv(variable, mirror.url)
        for name in ("org/x", "modelscope://org/x", str(tmp_path)):
            assert "optimizer 10.64 GiB" in describe(name)
        assert describe("org/missing").startswith("an unknown amount")


@pytest.mark.parametrize(
    "content", ["<html>", "[]", '{"model_type": "deepseek_v3"}', json.dumps(QWEN_7B | {"model_type": "other"})]
)
def test_unusable_config_is_unknown(tmp_path: Path, content: str) -> None:
    (tmp_path / "config.json").write_text(content)
    assert describe(str(tmp_path)).startswith("an unknown amount")


def test_silent_hub_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pretrained, "TIMEOUT_SECONDS", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.getsockname()[1]}")
        assert describe("org/x").startswith("an unknown amount")
