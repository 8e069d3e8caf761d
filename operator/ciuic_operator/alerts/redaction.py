"""A receiver's URL and key, and how they are kept out of logs, errors and metrics. Pure; used by `delivery`, `formats`."""

import base64
import html
import re
from dataclasses import dataclass, field
from urllib.parse import unquote, unquote_plus, urlsplit

MASK = "***"
SHORTEST = 5
"""Shorter parts of a URL (v1, send) are words, not secrets; masking them would make errors unreadable."""
HEADER_SAFE = range(0x21, 0x7F)


@dataclass(frozen=True)
class Secrets:
    url: str = field(repr=False)
    """Holds the robot's key in its path or query."""
    key: str = field(default="", repr=False)
    """Signs, where the receiver asks for it."""


def problem(secrets: Secrets) -> str:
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


def redacted(text: str, secrets: Secrets) -> str:
    """The text without anything of the URL but its host, and without the key: in parts, too, and however a server spells them."""
    longest_first = sorted(_parts(secrets), key=len, reverse=True)
    spelled = "|".join("".join(map(_spelled, part)) for part in longest_first)
    return re.sub(spelled, MASK, text, flags=re.IGNORECASE) if spelled else text


def _spelled(sign: str) -> str:
    """A pattern for what URLs, JSON and HTML make of it. Atomic: whoever answers chooses the text, and must not choose how long
    this takes."""
    if sign.isascii() and sign.isalnum():
        return sign
    code, percent = ord(sign), "".join(f"%(?:25)?{byte:02x}" for byte in sign.encode(errors="replace"))
    plain = re.escape(sign)
    escaped = (
        percent,
        rf"\\u{code:04x}",
        f"&#0*{code};",
        f"&#x0*{code:x};",
        re.escape(html.escape(sign)),
        rf"\\{plain}",
    )
    return f"(?>{'|'.join(escaped)}|{plain if sign != ' ' else '[ +]'})"


def _parts(secrets: Secrets) -> set[str]:
    found = {secrets.url}
    try:
        url = urlsplit(secrets.url)
    except ValueError:
        url = urlsplit("")
    found |= {url.path, url.query, url.fragment, url.username or "", url.password or ""}
    found |= set(url.path.split("/"))
    found |= {value for pair in url.query.split("&") for value in pair.split("=", 1)[1:]}
    found |= {decode(part) for part in found for decode in (unquote, unquote_plus)}
    found.add(base64.b64encode(f"{unquote(url.username or '')}:{unquote(url.password or '')}".encode()).decode())
    long = {part for part in found if len(part) >= SHORTEST}
    return long | ({secrets.key} if secrets.key else set())
