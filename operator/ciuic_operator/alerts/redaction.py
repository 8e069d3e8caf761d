"""A receiver's URL and key, and how they are kept out of logs, errors and metrics. Pure; used by `delivery`, `formats`."""

import base64
import html
import re
from dataclasses import dataclass, field
from urllib.parse import unquote, unquote_plus, urlsplit

MASK = "***"
MIN_SECRET_CHARACTERS = 5
"""Shorter parts of a URL (v1, send) are words, not secrets; masking them would make errors unreadable."""
HEADER_SAFE = range(0x21, 0x7F)


@dataclass(frozen=True)
class Secrets:
    url: str = field(repr=False)
    """Holds the robot's key in its path or query."""
    key: str = field(default="", repr=False)
    """Signs, where the receiver asks for it."""


def validate_secrets(secrets: Secrets) -> str:
    """A sentence about what makes them unusable, which does not quote them; empty when nothing does."""
    if not secrets.url:
        return "its Secret has no key `url`; add one with the whole URL of the robot"
    try:
        parts = urlsplit(secrets.url)
        host = parts.hostname
        _ = parts.port
    except ValueError:
        return "the `url` in its Secret is not a URL; copy it again from the chat"
    if parts.scheme not in ("http", "https") or not host or any(ord(c) not in HEADER_SAFE for c in secrets.url):
        return "the `url` in its Secret is not a URL; it begins with https:// and holds no spaces"
    return ""


def redact(text: str, secrets: Secrets) -> str:
    """The text without anything of the URL but its host, and without the key: in parts, too, and however a server spells them."""
    longest_first = sorted(_collect_secret_parts(secrets), key=len, reverse=True)
    pattern = "|".join("".join(map(_build_character_pattern, part)) for part in longest_first)
    return re.sub(pattern, MASK, text, flags=re.IGNORECASE) if pattern else text


def _build_character_pattern(character: str) -> str:
    """A pattern for what URLs, JSON and HTML make of it. Atomic: whoever answers chooses the text, and must not choose how long
    this takes."""
    if character.isascii() and character.isalnum():
        return character
    code, percent = ord(character), "".join(f"%(?:25)?{byte:02x}" for byte in character.encode(errors="replace"))
    plain = re.escape(character)
    escaped = (
        percent,
        rf"\\u{code:04x}",
        f"&#0*{code};",
        f"&#x0*{code:x};",
        re.escape(html.escape(character)),
        rf"\\{plain}",
    )
    return f"(?>{'|'.join(escaped)}|{plain if character != ' ' else '[ +]'})"


def _collect_secret_parts(secrets: Secrets) -> set[str]:
    parts = {secrets.url}
    try:
        url = urlsplit(secrets.url)
    except ValueError:
        url = urlsplit("")
    parts |= {url.path, url.query, url.fragment, url.username or "", url.password or ""}
    parts |= set(url.path.split("/"))
    parts |= {value for pair in url.query.split("&") for value in pair.split("=", 1)[1:]}
    parts |= {decode(part) for part in parts for decode in (unquote, unquote_plus)}
    parts.add(base64.b64encode(f"{unquote(url.username or '')}:{unquote(url.password or '')}".encode()).decode())
    long = {part for part in parts if len(part) >= MIN_SECRET_CHARACTERS}
    return long | ({secrets.key} if secrets.key else set())
