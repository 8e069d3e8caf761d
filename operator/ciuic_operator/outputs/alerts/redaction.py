"""Validates a receiver's URL and signing key, and redacts them from error messages."""

import base64
import html
import re
from dataclasses import dataclass, field
from urllib.parse import unquote, unquote_plus, urlsplit

MASK = "***"
MIN_SECRET_CHARACTERS = 5
"""Shorter URL parts, such as v1 or send, are not secrets. Masking them would make errors unreadable."""
HEADER_SAFE = range(0x21, 0x7F)


@dataclass(frozen=True)
class Secrets:
    url: str = field(repr=False)
    """The webhook URL is secret because its path or query contains the bot's access token."""
    key: str = field(default="", repr=False)
    """The key for signing requests, if the receiver requires signatures."""


def validate_secrets(secrets: Secrets) -> str | None:
    """Return an error message if the receiver's URL is unusable, or None. The message never quotes the URL."""
    if not secrets.url:
        return "the receiver's Secret has no key `url`; add it with the full webhook URL"
    try:
        parts = urlsplit(secrets.url)
        host = parts.hostname
        _ = parts.port
    except ValueError:
        return "the `url` in the receiver's Secret is malformed; copy the webhook URL again"
    if parts.scheme not in ("http", "https") or not host or any(ord(c) not in HEADER_SAFE for c in secrets.url):
        return "the `url` in the receiver's Secret must be an HTTP or HTTPS URL with a host and no spaces"
    return None


def redact(text: str, secrets: Secrets) -> str:
    """Mask the signing key and all parts of the URL except the host, including their URL, JSON and HTML encodings."""
    longest_first = sorted(_collect_secret_parts(secrets), key=len, reverse=True)
    pattern = "|".join("".join(map(_build_character_pattern, part)) for part in longest_first)
    return re.sub(pattern, MASK, text, flags=re.IGNORECASE) if pattern else text


def _build_character_pattern(character: str) -> str:
    """Return a regular expression for a character and its URL, JSON and HTML encodings.

    The group is atomic so that a hostile response cannot cause catastrophic backtracking.
    """
    if character.isascii() and character.isalnum():
        return character
    code = ord(character)
    percent = "".join(f"%(?:25)?{byte:02x}" for byte in character.encode(errors="replace"))
    plain = re.escape(character)
    escaped = (
        percent,
        rf"\\u{code:04x}",
        f"&#0*{code};",
        f"&#x0*{code:x};",
        re.escape(html.escape(character)),
        rf"\\{plain}",
    )
    if character == " ":
        plain = "[ +]"
    return f"(?>{'|'.join(escaped)}|{plain})"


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
    if secrets.key:
        long.add(secrets.key)
    return long
