"""Tests that the encoding of a file changes neither what is uploaded nor what counts as a credential."""

import string
from pathlib import Path

import pytest

from ciuic_store.credential_files import is_private, may_hold_credentials
from deepseekjob.project.datasets import read_chat_template
from deepseekjob.project.snapshot import select_files

TOKEN = "hf_" + string.ascii_letters[:34]
pytestmark = pytest.mark.parametrize("codec", ["utf-8-sig", "utf-16", "gb18030"])


def test_credentials_and_ignored_files_stay_at_home(tmp_path: Path, codec: str) -> None:
    files = {
        ".deepseekignore": "私人.txt\n",
        "私人.txt": "notes\n",
        "s3.yaml": "# 密钥\nkind: Secret\ndata: {key: bWFkZS11cA==}\n",
        "token.txt": f"令牌是什麼{TOKEN}\n",
        "train.py": "# 训练\n",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text, encoding=codec)
    (tmp_path / "appended.txt").write_bytes("notes\n".encode(codec) + f" {TOKEN}".encode() + b"\n\n")
    assert select_files(tmp_path).names == [".deepseekignore", "train.py"]


def test_keys_in_data_and_secrets_in_results_are_found(tmp_path: Path, codec: str) -> None:
    file = tmp_path / "a.txt"
    file.write_text("-----BEGIN RSA PRIVATE" + " KEY-----\n", encoding=codec)
    assert may_hold_credentials(file)
    log = "损失 1\n" * 100
    assert not is_private("a.txt", log.encode(codec), [b"password"])
    for secret in (TOKEN, "password"):
        assert is_private("a.txt", (log + secret).encode(codec), [b"password"])


def test_a_chat_template_has_only_its_text(tmp_path: Path, codec: str) -> None:
    (tmp_path / "chat.jinja").write_text("用户{{ messages }}", encoding=codec)
    data = {"chatTemplate": "chat.jinja"}
    read_chat_template(data, tmp_path)
    assert data == {"chatTemplate": "用户{{ messages }}"}
