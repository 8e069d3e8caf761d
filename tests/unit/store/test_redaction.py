"""Secrets are masked in all their common spellings, and before text is split or truncated."""

import os
import string
from collections.abc import Iterator
from pathlib import Path

import msgspec.inspect
import pytest
from botocore.stub import Stubber

from ciuic_agent.container import redact_termination_message
from ciuic_agent.ranks.output import LINE_BYTES, LOOKAHEAD_BYTES, RankOutput
from ciuic_api.wire.agent_config import STORE_KEYS_ENV, StoreConfig
from ciuic_api.wire.messages import AgentState, Owner, Report, RunState, StoreState
from ciuic_store import redaction
from ciuic_store.backends import base, credentials, s3
from ciuic_store.redaction import redact, redact_bytes, redact_report, register_secret

TOKEN = f"hf_{string.ascii_letters[:34]}"


@pytest.fixture(autouse=True)
def no_registered_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redaction, "_secrets", set())
    monkeypatch.setattr(redaction, "_guesses", set())
    monkeypatch.setattr(redaction, "_store_keys", {})


@pytest.mark.parametrize(
    ("secrets", "text", "expected"),
    [
        (["hunter22\n"], "bad token hunter22, hunter22", "bad token ***, ***"),
        (["ab/cd+e f"], "ab%2Fcd%2Be%20f ab/cd%2Be%20f ab%2Fcd%2Be+f", "*** *** ***"),
        (['pä"ss\\word'], r'p\u00e4\"ss\\word pä"ss\\word', "*** ***"),
        (["pässword"], repr("pässword".encode()), "b'***'"),
        (['pä"ssword'], r"pä\"ssword", "***"),
        (["it's-secret"], r"it\'s-secret", "***"),
        ([], "HTTPS://token@git.example", "HTTPS://***@git.example"),
        (["first-line\nsecond-line"], "got second-line", "got ***"),
        (["abcdefgh", "efghijkl", "abcdef"], "<abcdefghijkl>", "<***>"),
        (["postgres://bob:hunter%4022@db/x"], "wrong password hunter@22", "wrong password ***"),
        (["", "1", "false"], "step 1: false", "step 1: false"),
        ([], "get https://bob:p@ss@host.example/x@y", "get https://bob:***@host.example/x@y"),
        ([], "redis://:pw@cache:6379", "redis://:***@cache:6379"),
        ([], "https://token@git.example/repo", "https://***@git.example/repo"),
        ([], "http://host:80/a@b, bob@example.com", "http://host:80/a@b, bob@example.com"),
    ],
)
def test_secrets_and_url_credentials_are_masked(secrets: list[str], text: str, expected: str) -> None:
    for secret in secrets:
        register_secret(secret)
    assert redact(text) == redact(expected) == expected


@pytest.mark.parametrize(
    ("template", "secret"),
    [
        ("+ false --hub_token {}", TOKEN),
        ("['false', '--token', '{}']", TOKEN),
        ("令牌{}无效", TOKEN),
        ("\x1b[1;31m{}\x1b[0m", TOKEN),
        (r"b'denied:\n{}'", TOKEN),
        ("Bearer%20{}", f"ghp_{string.ascii_letters[:36]}"),
        ("Incorrect API key: {}.", f"sk-proj-{string.ascii_letters}"),
        ("wandb.login(key='{}')", "0123456789" * 4),
        (r'"-----BEGIN PRIVATE KEY-----\n{}-----END PRIVATE KEY-----"', rf"{string.ascii_letters}\nab+/cd==\n"),
        ("https://host/a.tar?X-Amz-Expires=60&X-Amz-Signature={}&part=1", "0123abcd"),
        ("Max retries exceeded with url: /a?X-Amz-Security-Token={} (Caused by", "Fwo%2Fab%3D"),
        ("<Url>https://host/a?Expires=1&amp;Signature={}</Url>", "ab/c+d%3D"),
        (r'"https://host/a?sv=1\u0026sig={}"', "abcd%3D"),
        ("https://host/a?q-sign-algorithm=sha1&q-signature={}", "0123abcd"),
        ("https://host/send?access_token={}", "0123abcd"),
        ("+ export DB_PASSWORD='{}' RATE=2", 'pa$$ "word'),
        ("+ python train.py --lr 0.000125 --api-key {} --steps 9", "0123abcd"),
        ("+ python train.py --hf-token={}", "0123abcd"),
        ("+ export SPLUNK_TOKEN={}", "0123abcd"),
        ("Command '['false', '--db_password', '{}']' returned", "0123abcd"),
        ("+ curl -H 'Authorization: Bearer {}' https://host", "abcd.0123abcd-efgh"),
        ("OPTIONS=--env=TRACKER_API_KEY={} python", "0123abcd"),
        ("TIME_PER_TOKEN=0.0123456789,HUB_TOKEN={}", "0123abcd"),
        ("BOT_TOKEN={}", "1234567890:abcd"),
        ("DNS_TOKEN={}", "12345,0123abcd"),
        ("API_TOKEN={}", "0123456789" * 3),
        ("DB_PASSWORD={}", "2000000000"),
        ("login --token {}", "2000000000"),
    ],
)
def test_secrets_are_recognized_by_their_form(template: str, secret: str) -> None:
    assert redact(template.format(secret)) == redact(template.format("***")) == template.format("***")


@pytest.mark.parametrize(
    "text",
    [
        "--max-token-length 512 --tokenizer=deepseek-ai/DeepSeek-V3 ms_per_token=12.345678",
        "HF_TOKEN_PATH=tokens/huggingface EOS_TOKEN=endoftext STOP_TOKEN=<|im_end|> MAX_TOKEN=100000",
        'HF_TOKEN=$HF_TOKEN API_KEY="$OTHER_KEY" SSH_PRIVATE_KEY=/etc/keys/private',
        "usage: [--hf-token HF_TOKEN] --eos-token endoftext2; pass --api-key explicitly, or --token --fp16-full",
        "TIME_PER_TOKEN=0.0123456789 --num_token 2000000000 --max-token=2_000_000_000 MAX_TOKEN='2000000000'",
        "(LOSS_PER_TOKEN=-2.3456789e-05), TIME_PER_TOKEN=12.3456789ms,NUM_TOKEN=2,000,000,000. --num_token 2000000000;",
        "速度TIME_PER_TOKEN=0.0123456789。正常",
        "from_pretrained(name, token=args.hub_token)",
        f"task-{'0123abcd' * 4} hf_hub_download",
        "https://host/a?max_tokens=100000&design=modern&X-Amz-SignedHeaders=host",
    ],
)
def test_settings_and_code_stay_readable(text: str) -> None:
    assert redact(text) == text


def test_variables_that_are_named_like_secrets_are_masked(tmp_path: Path) -> None:
    secrets = {"HF_TOKEN": "first-value", "PGPASSWORD": "swordfish", "wandb_key": "third-value", "A_SECRET": "/4th+x"}
    settings = {
        "HF_TOKEN_PATH": "tokens/huggingface",
        "EOS_TOKEN": "end-of-text",
        "STOP_TOKEN": "<|im_end|>",
        "MAX_TOKEN": "100000",
        "NUM_TOKEN": "2000000000",
        "MINIO_ACCESS_KEY": "deepseek",
        "SSH_PRIVATE_KEY": str(tmp_path),
    }
    redaction.register_environment(secrets | settings)
    assert {redact(value) for value in secrets.values()} == {"***"}
    assert [redact(value) for value in settings.values()] == list(settings.values())


GUESSES = {"DB_PASSWORD": "123456", "PGPASSWORD": "postgres"}


@pytest.mark.parametrize(
    "text", ["step 1234567 loss 0.9123456", "loss 0.123456 of 123456.5", "commit a123456f", "postgresql", "loss 0.9123"]
)
def test_guessed_value_is_not_masked_inside_a_word_or_number(text: str) -> None:
    redaction.register_environment(GUESSES)
    assert redact(text) == redaction.redact_unfinished(text) == text
    assert redaction.list_secrets() == set(GUESSES.values())


@pytest.mark.parametrize("secret", GUESSES.values())
@pytest.mark.parametrize(
    "template",
    [
        *("{}", "it is {}.", "db_{}_1", "密码是{}请保密", "mysql -p{} db", "a%3D{}%26b", "a%253D{}"),
        *(r"b'a\n{}\n'", r"\u662f{}\u8bf7", r"\xaf{}", r"\000{}", "\x1b[1;31m{}\x1b[0m", "\x1b[2K{}"),
    ],
)
def test_guessed_value_is_masked_as_a_whole_word(template: str, secret: str) -> None:
    redaction.register_environment(GUESSES)
    line = template.format(secret)
    assert redact(line) == template.format("***")
    for end in range(len(line) + 1):
        assert secret[:3] not in redaction.redact_unfinished(line[:end])
        assert secret.encode() not in b"".join(map(redact_bytes, redaction.split_outside_secrets(line.encode(), end)))


def test_long_guessed_value_is_masked_after_a_word() -> None:
    redaction.register_environment({"BOT_TOKEN": "123456:abcdefghij"})
    assert redact("/bot123456:abcdefghij/send") == "/bot***/send"


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    "declare",
    [
        lambda: redaction.register_environment({"CIUIC_REDACT_0_PIN": "123456"}),
        lambda: redaction.register_store_keys("user", "123456", None),
    ],
)
def test_declared_value_is_masked_everywhere_although_it_is_also_guessed(declare, order: int) -> None:
    for register in [declare, lambda: redaction.register_environment(GUESSES)][::order]:
        register()
    assert redact("01234567") == "0***7"


def test_mounted_files_of_one_long_line_are_masked(tmp_path: Path) -> None:
    files = {
        "volume/..2027/nested/token": b"sixteen-letters!\r\n",
        "volume/..2027/user": b"fifteen-letters\n",
        "volume/..2027/settings": b"the first line of two\nthe second line of two\n",
        "volume/..2027/binary": b"\xff" * 20,
        "file": b"mounted-with-a-sub-path",
    }
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    redaction.register_mounted_secrets(str(tmp_path / name) for name in ("volume", "file", "missing"))
    assert redact("sixteen-letters! mounted-with-a-sub-path") == "*** ***"
    assert redact("fifteen-letters, the first line of two") == "fifteen-letters, the first line of two"


@pytest.mark.parametrize("start", ["got hf_", "/a?sig=", "https://bob:"])
def test_unfinished_line_has_no_part_of_a_recognized_secret(start: str) -> None:
    line = start + string.ascii_letters[:34]
    assert not any("ab" in redaction.redact_unfinished(line[:end]) for end in range(len(line) + 1))


@pytest.mark.parametrize(
    "secret",
    [b"SECRETSECRET", b"https://bob:PASSWORD@host", TOKEN.encode(), b"?X-Amz-Signature=abc ", b"TRACKER_TOKEN=abcdef "],
)
@pytest.mark.parametrize("boundary", [LINE_BYTES, 2 * LINE_BYTES - LOOKAHEAD_BYTES, 2 * LINE_BYTES])
def test_long_lines_are_not_split_inside_a_secret(secret: bytes, boundary: int) -> None:
    register_secret("SECRETSECRET")
    line = b"\xff" * (boundary - 10) + secret + b"." * 2 * LINE_BYTES
    reader, writer = os.pipe()
    os.write(writer, line)
    os.close(writer)
    pieces = [piece.data for piece in RankOutput(reader).read_lines()]
    assert len(pieces) > 1
    assert b"".join(map(redact_bytes, pieces)) == redact_bytes(line) != line


def test_the_termination_message_is_redacted(tmp_path: Path) -> None:
    path = tmp_path / "termination-log"
    redact_termination_message(path)
    assert not path.exists()
    path.write_text("cannot get https://bob:password@host")
    redact_termination_message(path)
    assert path.read_text() == "cannot get https://bob:***@host"


def test_identifiers_in_a_report_are_not_masked() -> None:
    register_secret("team-a")
    owner = Owner(uid="1", cluster="c", namespace="team-a")
    run = RunState(store=StoreState.OK, message="user team-a", refused=("team-a",), owner=owner)
    report = Report(boot="b", sequence=1, incarnation=0, attempt=1, state=AgentState.QUIESCED, run=run)
    assert redact_report(report).run == RunState(store=StoreState.OK, message="user ***", refused=("***",), owner=owner)


def find_string_fields(name: str, kind: msgspec.inspect.Type) -> Iterator[str]:
    match kind:
        case msgspec.inspect.StrType():
            yield name
        case msgspec.inspect.StructType() | msgspec.inspect.DataclassType():
            for field in kind.fields:
                yield from find_string_fields(field.name, field.type)
        case msgspec.inspect.Metadata():
            yield from find_string_fields(name, kind.type)
        case msgspec.inspect.UnionType():
            for member in kind.types:
                yield from find_string_fields(name, member)
        case msgspec.inspect.CollectionType():
            yield from find_string_fields(name, kind.item_type)


def test_every_string_in_a_report_is_redacted_or_a_known_identifier() -> None:
    identifiers = {
        "address",
        "boot",
        "certificate",
        "cluster",
        "code",
        "compatibility_key",
        "directory",
        "frames",
        "group",
        "launcher",
        "name",
        "namespace",
        "answered_id",
        "run_id",
        "host",
        "interface",
        "key",
        "signature",
        "error_type",
        "unused_ports",
        "adapter",
        "addresses",
        "peer",
        "path",
        "digest",
        "framework",
        "operation",
        "pattern",
        "uri",
        "process_state",
        "reason",
        "rendezvous",
        "uid",
    }
    fields = set(find_string_fields("", msgspec.inspect.type_info(Report)))
    assert fields - identifiers == redaction.REPORT_TEXT_FIELDS


def mount_store_keys(directory: Path, version: str) -> None:
    (directory / version).mkdir()
    (directory / version / "AWS_ACCESS_KEY_ID").write_text(f"{version}-access-key-id")
    (directory / version / "AWS_SECRET_ACCESS_KEY").write_text(f"{version}-secret")
    (directory / credentials.DATA_SYMLINK).unlink(missing_ok=True)
    (directory / credentials.DATA_SYMLINK).symlink_to(version)


def test_rotated_store_keys_are_masked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(STORE_KEYS_ENV, str(tmp_path))
    mount_store_keys(tmp_path, "old")
    keys = credentials.create_session()[0].get_credentials()
    mount_store_keys(tmp_path, "new")
    keys.get_frozen_credentials()
    assert redact("old-secret new-secret new-access-key-id") == "*** *** ***"


@pytest.mark.parametrize(("key_id", "expected"), [("deepseek", "deepseek"), ("A" * 15, "A" * 15), ("A" * 16, "***")])
def test_short_access_key_ids_are_not_masked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key_id: str, expected: str
) -> None:
    redaction.register_environment({"AWS_ACCESS_KEY_ID": key_id, "CIUIC_REDACT_0_AWS_ACCESS_KEY_ID": key_id})
    assert redact(key_id) == expected
    monkeypatch.setenv(STORE_KEYS_ENV, str(tmp_path))
    mount_store_keys(tmp_path, "old")
    (tmp_path / "old/AWS_ACCESS_KEY_ID").write_text(key_id)
    credentials.create_session()
    assert redact(f"{key_id} old-secret") == f"{expected} ***"


def test_store_errors_are_redacted_before_truncation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(STORE_KEYS_ENV, str(tmp_path))
    mount_store_keys(tmp_path, "old")
    client = s3.S3Store(StoreConfig(bucket="bucket", prefix="run"))
    with Stubber(client._client) as responses, pytest.raises(base.StoreRejectedError, match=r"\.\*\*\*"):
        responses.add_client_error("get_object", "AccessDenied", "." * (s3.MAX_ERROR_CHARACTERS - 8) + "old-secret")
        client.get("key")
