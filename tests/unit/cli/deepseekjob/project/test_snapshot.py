"""Tests of the selection and packing of a project's files."""

import gzip
import hashlib
import io
import os
import subprocess
import tarfile
from pathlib import Path

import pytest

from deepseekjob.errors import ClientError
from deepseekjob.project import snapshot
from deepseekjob.project.snapshot import select_files, write_snapshot
from tests.support.projects import write_files

KEY_HEADER = "-----BEGIN PRIVATE KEY-----"


def list_selected(root: Path) -> set[str]:
    return {name for name in select_files(root).sizes if not name.endswith("ignore")}


def test_ignore_files_apply_from_the_repository_down(tmp_path: Path) -> None:
    write_files(tmp_path, {".git/info/exclude": "notes.md", ".gitignore": "*.log\n/top.py\nproject/out/\n!\n"})
    kept = ["top.py", "a/keep.log", "b/local.py", "data.py", "a/out/x", "forced.log"]
    ignored = ["notes.md", "x.log", "a/local.py", "data/keep", "out/x", "a/__pycache__/x", "env/pyvenv.cfg", "big/x"]
    rules = {
        ".gitignore": "data/\n!data/keep",
        "a/.gitignore": "!keep.log\nlocal.py",
        ".deepseekignore": "big\n!forced.log",
    }
    write_files(tmp_path / "project", dict.fromkeys(kept + ignored, "") | rules)
    assert list_selected(tmp_path / "project") == set(kept)


def test_project_in_an_ignored_directory_is_uploaded(tmp_path: Path) -> None:
    write_files(tmp_path, {".git/HEAD": "", ".gitignore": "*", "scratch/train.py": ""})
    assert list_selected(tmp_path / "scratch") == {"train.py"}


def test_credentials_are_uploaded_only_by_their_exact_path(tmp_path: Path) -> None:
    by_name = dict.fromkeys([".env", "config/.env.prod", "config/tls.key", ".aws/credentials"], "")
    by_content = {"deploy_key": KEY_HEADER, "account.json": f'{{"private_key": "{KEY_HEADER}"}}'}
    kept = {"ca.pem": "", ".env.example": "", "parser.py": f'HEADER = "{KEY_HEADER}"'}
    write_files(
        tmp_path, by_name | by_content | kept | {".deepseekignore": "!config/\n!*\n!ca.pem", ".gitignore": "!.env"}
    )
    assert list_selected(tmp_path) == set(kept)
    assert set(select_files(tmp_path).credentials) == {*by_name, *by_content}


def test_links_never_carry_content_from_outside(tmp_path: Path) -> None:
    write_files(tmp_path, {"private": "secret", "project/a/real": "text"})
    root = tmp_path / "project"
    (root / "outside").symlink_to("../private")
    (root / "a/inside").symlink_to(root / "a/real")
    (root / "a/parent").symlink_to("..")
    os.mkfifo(root / "pipe")
    selection = select_files(root)
    assert (selection.links, selection.outside_links) == ({"a/inside": "real", "a/parent": ".."}, ["outside"])
    assert list(selection.sizes) == ["a/real"]


def test_digest_depends_only_on_names_contents_and_the_executable_bit(tmp_path: Path) -> None:
    def pack(name: str) -> str:
        target = io.BytesIO()
        digest = write_snapshot(select_files(tmp_path / name), target)
        content = gzip.decompress(target.getvalue())
        assert digest == f"sha256:{hashlib.sha256(content).hexdigest()}"
        assert tarfile.TarFile(fileobj=io.BytesIO(content)).getnames() == ["a.py", "模型/b.py"]
        return digest

    write_files(tmp_path / "one", {"a.py": "1", "模型/b.py": "2"})
    write_files(tmp_path / "two", {"模型/b.py": "2", "a.py": "1"})
    script = tmp_path / "two/a.py"
    os.utime(script, (1, 1))
    script.chmod(0o600)
    assert pack("one") == pack("two")
    script.chmod(0o700)
    executable = pack("two")
    script.write_text("3")
    assert len({pack("one"), executable, pack("two")}) == 3


@pytest.mark.parametrize(("limit", "largest"), [("MAX_BYTES", "weights.bin"), ("MAX_FILES", "images/")])
def test_oversized_project_is_explained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, largest: str
) -> None:
    write_files(tmp_path, {"a.py": "", "weights.bin": "x" * 100} | {f"images/{index}": "x" for index in range(9)})
    monkeypatch.setattr(snapshot, limit, 5)
    with pytest.raises(ClientError) as error:
        select_files(tmp_path)
    _, first_row, *_, remedy = str(error.value).splitlines()
    assert first_row.endswith(largest) and ".deepseekignore" in remedy


def test_files_that_git_tracks_are_uploaded_unless_they_hold_credentials(tmp_path: Path) -> None:
    write_files(tmp_path, dict.fromkeys(["lab/data/loader.py", "logging.py", ".env", "big/tracked"], ""))
    subprocess.run("git init -q && git add .", shell=True, cwd=tmp_path, check=True)
    write_files(
        tmp_path, {".gitignore": "data/\nlog*", ".deepseekignore": "big", "lab/data/cache.bin": "", "log.txt": ""}
    )
    assert list_selected(tmp_path) == {"lab/data/loader.py", "logging.py"}
    assert list_selected(tmp_path / "lab") == {"data/loader.py"}
    assert select_files(tmp_path).ignored == ["big/", "lab/data/cache.bin", "log.txt"]


@pytest.mark.parametrize(
    "setup",
    [
        "git init -q p && echo private.txt > list && git -C p config core.excludesFile '~/list'",
        "git init -q p && echo private.txt > list && git config --global core.excludesFile '~/list'",
        "git init -q p && mkdir -p .config/git && echo private.txt > .config/git/ignore",
        "git init -q . && mkdir -p p .config/git && echo p/sub/private.txt > .config/git/ignore",
        "git init -q p && git -C p config core.ignoreCase true && echo PRIVATE.txt > p/.gitignore",
        "git init -q p && git init -q p/sub && echo private.txt > p/sub/.git/info/exclude",
        "git init -q main && cd main && git -c user.name=a -c user.email=a@example.com commit -qm a --allow-empty"
        " && git worktree add -q ../p && echo private.txt > .git/info/exclude",
    ],
)
def test_all_that_git_ignores_is_left_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setup: str) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.delenv("GIT_CONFIG_GLOBAL", raising=False)
    subprocess.run(setup, shell=True, cwd=tmp_path, check=True)
    write_files(tmp_path / "p/sub", {"private.txt": "", "train.py": ""})
    subprocess.run(["git", "check-ignore", "-q", "private.txt"], cwd=tmp_path / "p/sub", check=True)
    assert list_selected(tmp_path / "p") == {"sub/train.py"}


def test_empty_directories_are_kept(tmp_path: Path) -> None:
    (tmp_path / "results/plots").mkdir(parents=True)
    target = io.BytesIO()
    write_snapshot(select_files(tmp_path), target)
    target.seek(0)
    with tarfile.open(fileobj=target) as archive:
        assert archive.getmember("results/plots").isdir()


def test_name_that_is_not_utf8_is_named_and_can_be_ignored(tmp_path: Path) -> None:
    (tmp_path / os.fsdecode(b"caf\xe9.txt")).touch()
    with pytest.raises(ClientError, match=r"caf\\xe9.txt is not valid UTF-8"):
        select_files(tmp_path)
    write_files(tmp_path, {".deepseekignore": "caf*.txt"})
    assert select_files(tmp_path).ignored == ["caf\\xe9.txt"]


def test_tokens_and_secrets_are_left_out_but_code_that_mentions_them_is_not(tmp_path: Path) -> None:
    token = "hf_" + "qWeRtYuIoPaSdFgHjKlZxCvBnMqWeRtYuI"
    names = [".cache/huggingface/token", ".huggingface/token", ".ossutilconfig", ".boto", "rclone.conf", "pip.conf"]
    names += ["credentials.json", "secrets.yaml", ".streamlit/secrets.toml", ".vault-token"]
    by_content = {
        "login.py": f"import hub\nhub.login('{token}')",
        "run.sh": f"export WANDB_API_KEY={'0123456789abcdef1234' * 2}",
        "job.yaml": "kind: DeepSeekJob\n---\nkind: Secret\nstringData: {KEY: made-up}",
    }
    kept = {
        "README.md": f"export HF_TOKEN=hf_{'x' * 34} AWS_ACCESS_KEY_ID=AKIAIOSFODNN7EXAMPLE",
        "secrets.py": f"hf_hub_download(revision='{'0123456789abcdef1234' * 2}'); task-{'0123456789abcdef' * 2}",
        "plot.ipynb": f'"image/png": "AAAA{token}AAAA"',
        "reference.yaml": "kind: Gateway\ncertificate: {kind: Secret, name: tls}",
        "template.yaml": "kind: Secret\ndata:\n  key: {{ .Values.key | b64enc }}\n{{- end }}",
    }
    write_files(tmp_path, dict.fromkeys(names, "made-up") | by_content | kept)
    assert list_selected(tmp_path) == set(kept)
    assert select_files(tmp_path).credentials["login.py"] == "a Hugging Face token in line 2"
    write_files(tmp_path, {".deepseekignore": "!login.py"})
    assert "login.py" in list_selected(tmp_path)
