"""Recognizes files that hold credentials, by their names and by their content. They are not uploaded or published.

Leaving out a source file breaks the job, so the content must have a token whose issuer gives it a fixed prefix and
length. Placeholders, such as hf_xxxx and the keys in the documentation of AWS, do not count. A file is searched
both as bytes and as decoded text, so that no encoding hides a token.
"""

import codecs
import io
import re
from collections.abc import Collection
from pathlib import Path

import yaml
from pathspec import GitIgnoreSpec

from ciuic_api.decoding import BYTE_ORDER_MARK, detect_encoding, read_sample
from ciuic_api.secret_formats import TOKEN_FORMATS

NAME_PATTERNS = (
    ".env",
    ".env.*",
    "*.env",
    ".envrc",
    "!.env.example",
    "!.env.sample",
    "!.env.template",
    "*.pem",
    "*.key",
    "*.p12",
    "*.pfx",
    "*.jks",
    "*.ppk",
    "id_rsa",
    "id_dsa",
    "id_ecdsa",
    "id_ed25519",
    ".netrc",
    ".pypirc",
    ".npmrc",
    ".git-credentials",
    "pip.conf",
    "pip.ini",
    ".pgpass",
    ".vault-token",
    ".s3cfg",
    ".boto",
    ".ossutilconfig",
    ".obsutilconfig",
    ".cos.conf",
    ".cos.yaml",
    "rclone.conf",
    ".passwd-s3fs",
    "kubeconfig",
    "*.kubeconfig",
    ".ssh/",
    ".aws/",
    ".azure/",
    ".aliyun/",
    ".kube/",
    ".gnupg/",
    "**/.docker/config.json",
    "**/.config/gcloud/",
    "**/.modelscope/credentials/",
    "kaggle.json",
    ".databrickscfg",
    "**/huggingface/token",
    "**/huggingface/stored_tokens",
    "**/.huggingface/token",
    "credentials.json",
    "client_secret*.json",
    "secrets.json",
    "secrets.toml",
    "secrets.yaml",
    "secrets.yml",
)
MAX_SEARCH_BYTES = 1024**2
KEY_SEARCH_BYTES = 1024
ELF_HEADER_BYTES = 18
"""This much of an ELF file includes its type."""
MIN_DISTINCT_CHARACTERS = 10
"""A token that ends in fewer different characters is a placeholder."""

_NAMES = GitIgnoreSpec.from_lines(NAME_PATTERNS)
_TOKENS = [(kind, re.compile(rf"{prefix}{rest}(?![\w+-])".encode())) for kind, prefix, rest in TOKEN_FORMATS]
"""In a whole file, one search for each literal prefix is many times faster than one for all."""
_KEY_FILE = re.compile(rb'(\A\s*|"private_key":\s*")-----BEGIN [A-Z ]*PRIVATE KEY')
_SECRET_KIND = re.compile(rb"""kind["']?\s*:\s*["']?Secret\b""")
_PICKLE_START = re.compile(rb"\x80[\x02-\x05]|PK\x03\x04")
"""`torch.save` writes a zip file that begins with its pickle, which is not compressed."""
_CORE_DUMP_START = re.compile(rb"\x7fELF.(\x01.{10}\x04\0|\x02.{10}\0\x04)", re.DOTALL)
"""The type ET_CORE in either byte order."""
_PICKLED_STRING = re.compile(rb"X(.)\0\0\0|\x8c(.)", re.DOTALL)
"""The opcodes BINUNICODE and SHORT_BINUNICODE, with the length of the string that follows."""
_URL_PASSWORD = re.compile(rb'://(?<=[A-Za-z0-9]{2}://)[^\0- /:"]*:([^\0- /"]+)@[\w\[]')
_NO_PASSWORD = re.compile(rb"\d{1,5}[,;?#'|&].*|\$\w+|[$%]?[{(<\[].*[})>\]]s?|%s|\*+|x+|\.+|password", re.IGNORECASE)
"""A port with an email address behind it, a reference to a variable, or a placeholder."""


def may_hold_credentials(path: Path) -> bool:
    """Return whether a file of a dataset is left out.

    A token in its text does not count, because that would change the data.
    """
    if has_credential_name(path.relative_to(path.anchor).as_posix()):
        return True
    with path.open("rb") as file:
        start = file.read(KEY_SEARCH_BYTES)
    return any(map(_KEY_FILE.search, (start, _decode(start) or b"")))


def has_credential_name(name: str) -> bool:
    return _NAMES.match_file(name)


def find_credential(path: Path, name: str) -> str | None:
    """Return the credential in a file as a phrase, an empty string if its name suffices, or None. Raises OSError."""
    if has_credential_name(name):
        return ""
    if path.is_symlink():
        return None
    with path.open("rb") as file:
        content = file.read(MAX_SEARCH_BYTES)
    text = _decode(content)
    return None if text is None else _search_forms(name, text, content)


def is_core_dump(start: bytes) -> bool:
    """Return whether a file that begins with these bytes is the memory of a process."""
    return _CORE_DUMP_START.match(start) is not None


def is_text_or_pickle(start: bytes) -> bool:
    """Return whether a file that begins with these bytes is of a kind in which `is_private` finds tokens."""
    return not _is_binary(start) or _PICKLE_START.match(start) is not None


def is_private(name: str, start: bytes, secrets: Collection[bytes]) -> bool:
    """Return whether the start of a file shows a core dump, one of the `secrets`, or a credential of a known format.

    A URL with a password counts only here, because a job needs the source files that have one.
    """
    if is_core_dump(start) or any(secret in start for secret in secrets):
        return True
    if _PICKLE_START.match(start):
        return bool(_has_url_password(start) or find_token(start) or find_token(_extract_pickled_strings(start)))
    text = _decode(start)
    if text is None:
        return False
    if text != start and any(secret in text for secret in secrets):
        return True
    return _has_url_password(text) or bool(_search_forms(name, text, start))


def _has_url_password(content: bytes) -> bool:
    return any(not _NO_PASSWORD.fullmatch(match[1]) for match in _URL_PASSWORD.finditer(content))


def _is_binary(start: bytes) -> bool:
    return b"\0" in start and not start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))


def _decode(content: bytes) -> bytes | None:
    """Return a text as UTF-8, or None for other content."""
    if _is_binary(content):  # Detecting an encoding is slow.
        return None
    encoding = detect_encoding(read_sample(io.BytesIO(content)))
    text = content.decode(encoding.codec, errors="replace").removeprefix(BYTE_ORDER_MARK).encode()
    return None if b"\0" in text else text


def _extract_pickled_strings(content: bytes) -> bytes:
    """Return the short strings of a pickle as lines. In place, the opcodes around a token look like a part of it."""
    starts = ((match.end(), ord(match[1] or match[2])) for match in _PICKLED_STRING.finditer(content))
    return b"\n".join(content[start : start + length] for start, length in starts)


def _search_forms(name: str, text: bytes, content: bytes) -> str | None:
    return _search_text(name, text) or (_search_text(name, content) if text != content else None)


def _search_text(name: str, content: bytes) -> str | None:
    if b"PRIVATE KEY" in content and _KEY_FILE.search(content):
        return "a private key"
    if name.endswith((".yaml", ".yml", ".json")) and _SECRET_KIND.search(content) and _has_secret(content):
        return "a Secret"
    if token := find_token(content):
        kind, line = token
        return f"{kind} in line {line}"
    return None


def find_token(content: bytes) -> tuple[str, int] | None:
    """Return the kind of a token in a text as a phrase, and the number of its line."""
    for kind, pattern in _TOKENS:
        for match in pattern.finditer(content):
            # Random text, such as an image in a notebook, contains every short prefix.
            is_inside_word = re.match(rb"[\w+-]", content[max(match.start() - 1, 0) : match.start()])
            is_placeholder = b"EXAMPLE" in match[0].upper() or len(set(match[0][-32:])) < MIN_DISTINCT_CHARACTERS
            if not is_inside_word and not is_placeholder:
                return kind, content.count(b"\n", 0, match.start()) + 1
    return None


def _has_secret(content: bytes) -> bool:
    """Return whether a manifest has a Secret with values. A reference to one, or a Helm template, does not count."""
    try:
        documents = list(yaml.load_all(content, yaml.BaseLoader))
    except yaml.YAMLError:
        return False
    for document in documents:
        if not isinstance(document, dict):
            continue
        if document.get("kind") == "Secret" and (document.get("data") or document.get("stringData")):
            return True
        if document.get("kind") == "List":
            documents += document.pop("items", ())
    return False
