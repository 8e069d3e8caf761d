"""Recognizes secrets by their form: the prefix of a token, the name of a variable, or their place in a URL.

This needs no knowledge of a job's values, so the operator can use it too. `ciuic_store.redaction` adds those values.
Every line of a log is searched, so each search begins with a fixed character.
"""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

MASK = "***"
LOOKBEHIND_CHARACTERS = 24
"""This is enough for the end of a name, or for an escape sequence."""
TOKEN_FORMATS = (
    ("a Hugging Face token", r"hf_", r"[A-Za-z]{34}"),
    ("a GitHub token", r"gh[pousr]_", r"[A-Za-z0-9]{36}"),
    ("a GitHub token", r"github_pat_", r"\w{82}"),
    ("a GitLab token", r"glpat-", r"[\w-]{20,}"),
    ("an AWS access key", r"AKIA", r"[A-Z2-7]{16}"),
    ("an Alibaba Cloud access key", r"LTAI", r"[A-Za-z0-9]{20}"),
    ("a Tencent Cloud access key", r"AKID", r"[A-Za-z0-9]{32}"),
    ("a Google API key", r"AIza", r"[\w-]{35}"),
    ("an API key", r"sk-", r"(?:(?:proj|ant|svcacct)-[\w-]{40,}|[A-Za-z0-9]{48}|[0-9a-f]{32})"),
    ("a Slack token", r"xox[bp]-", r"\d{10,}-[\w-]{20,}"),
    ("a PyPI token", r"pypi-AgE", r"[\w-]{50,}"),
    ("a Weights & Biases key", r"WANDB_API_KEY\W{1,6}", r"([0-9a-f]{40})"),
    ("a Weights & Biases key", r"wandb_v1_", r"\w{70,}"),
    ("a Weights & Biases key", r"wandb\.login\(key=.", r"([0-9a-f]{40})"),
    ("a private key", r"-----BEGIN [A-Z ]*PRIVATE KEY-----(?:\s|\\n)+", r"([A-Za-z0-9+/]{40}(?:[\w+/=\s]|\\n)*)"),
)
"""The kind of each token, and the patterns of its prefix and its rest. If the rest is a group, only that is masked."""
URL_PASSWORD = re.compile(r'://[^\s/:"]*:([^\s/"]+)@')

_SECRET_NAME = re.compile(
    r"((?<!(?<![A-Z])(?:BOS|EOS|PAD|UNK)_)TOKEN|SECRET|PASSWORD|PASSWD|(API|ACCESS|SECRET|PRIVATE|WANDB)_?KEY)\Z",
    re.IGNORECASE,
)
_NUMBER = r"[+-]?(?:\d{1,3}(?:[,_]\d{3}){1,6}|\d{1,20})(?:\.\d{1,24})?(?:e[+-]?\d{1,3})?(?:[mun]?s|[kmgbt%])?"
"""A count or a measurement, with its unit. No quantity has more digits, but a key may."""
_SETTING = re.compile(rf"[^=]*(=(|0|1|true|false)|TOKEN=([\d.]{{1,9}}|[<\[].*)|_TOKEN={_NUMBER})", re.IGNORECASE)
"""A switch, a number such as MAX_TOKEN=100000, or a part of a vocabulary such as STOP_TOKEN=<|im_end|>."""
_PRINTED_NUMBER = re.compile(rf"""{_NUMBER}(?=[.,;)\]}}]*(?:[^!-~]|['"]|\Z)|[,;]\w+=)""", re.IGNORECASE)
"""A number at the end of a sentence, of a bracket or of an item in a list."""
_SIGNATURE_NAME = re.compile(r"(.*_)?signature|sig|sign|auth_key|authorization", re.IGNORECASE)

_TOKEN = re.compile("|".join(rf"{prefix}{rest}(?![A-Za-z0-9])" for _, prefix, rest in TOKEN_FORMATS), re.ASCII)
_UNFINISHED_TOKEN = re.compile(rf"\b(?:{'|'.join(prefix for _, prefix, _ in TOKEN_FORMATS)})[\w+/-]*\Z", re.ASCII)
_UNFINISHED_URL = re.compile(r"(?<=://)[^\s/@]*$")
_INSIDE_WORD = re.compile(r"(?<=[A-Za-z0-9])[A-Za-z0-9]")
"""Only ASCII counts, because Chinese has no spaces between its words."""
_ESCAPE_END = re.compile(
    r"(\\([abfnrtv]|[0-7]{1,3}|[xuU][0-9A-Fa-f]{2,8})|%(25)*[0-9A-Fa-f]{2}"
    r"|\[[\d;]*[mK]|\x1b[\[(][\d;?]*[A-Za-z]|(?<![\w-])-[A-Za-z])\Z"
)
"""An escaped character, a terminal's code or an option such as `-p` ends in a letter or digit, but is no word."""
_URL_TOKEN = re.compile(r'https?://([^\s/:@"?]+)@', re.IGNORECASE)
_QUERY_PARAMETER = re.compile(r"(?:\?|&(?:amp;)?|\\u0026)([\w-]+)=([\w%+/=.~-]+)", re.ASCII)
_ASSIGNMENT = re.compile(r"=(?<=[A-Z]=)")
"""Only uppercase names count, as `set -x` and `env` print them. In a traceback, `token=args.token` is code."""
_ASSIGNED_VALUE = re.compile(r"""(['"])?(?![\s$/])(?P<value>(?(1)(?:(?!\1).){6,}|[^\s'"]{6,}))""")
"""A reference to another variable, or a path, is no secret."""
_OPTION = re.compile(r"""--([\w-]{1,48})(?:=| |', ')'?(?![-$/])(?=[^\s'"]{0,64}\d)([^\s'"]{8,})""", re.ASCII)
"""An option in a command or in Python's list of its words. The digit tells a value from a word of a help text."""
_BEARER = re.compile(r"Bearer ([\w.~+/=-]{16,})", re.ASCII)


class Span(NamedTuple):
    """The place of a secret in a text."""

    start: int
    end: int
    context: tuple[int, int]
    """The start and end of the text by which the secret is recognized."""


def is_secret_variable(name: str, value: str) -> bool:
    """Return whether a variable is named like a secret, and its value is not plainly a setting."""
    return bool(_SECRET_NAME.search(name)) and not _SETTING.fullmatch(f"{name}={value}")


def find_escape_start(text: str, position: int) -> int:
    """Return where the escape sequence or short option that ends at `position` begins, or else `position`."""
    match = _ESCAPE_END.search(text, max(position - LOOKBEHIND_CHARACTERS, 0), position)
    return match.start() if match else position


def is_inside_word(text: str, position: int) -> bool:
    """Return whether the characters before and at `position` belong to the same word."""
    return bool(_INSIDE_WORD.match(text, position)) and find_escape_start(text, position) == position


def find_secrets(text: str) -> Iterator[Span]:
    """Yield the tokens, the values of secret variables and options, and the credentials in URLs. They may overlap."""
    for match in _TOKEN.finditer(text):
        if not is_inside_word(text, match.start()):  # `task-` also ends in `sk-`.
            yield Span(*match.span(match.lastindex or 0), match.span())
    if "://" in text:
        for match in (*URL_PASSWORD.finditer(text), *_URL_TOKEN.finditer(text)):
            yield Span(*match.span(1), match.span())
    if "Bearer " in text:
        yield from (Span(*match.span(1), match.span()) for match in _BEARER.finditer(text))
    if "--" in text:
        for match in _OPTION.finditer(text):
            name = match[1].replace("-", "_")
            if is_secret_variable(name, match[2]) and not _is_quantity(name, text, match.start(2)):
                yield Span(*match.span(2), match.span())
    if "=" in text:
        yield from _find_named_values(text)


def _is_quantity(name: str, text: str, position: int) -> bool:
    """Return whether a name such as TIME_PER_TOKEN has a number as its value, which begins at `position`."""
    return name.upper().endswith("_TOKEN") and bool(_PRINTED_NUMBER.match(text, position))


def _find_named_values(text: str) -> Iterator[Span]:
    for match in _QUERY_PARAMETER.finditer(text):
        name = match[1].replace("-", "_")
        if _SIGNATURE_NAME.fullmatch(name) or is_secret_variable(name, match[2]):
            yield Span(*match.span(2), match.span())
    position = 0
    while sign := _ASSIGNMENT.search(text, position):
        position = sign.end()
        name_start = max(sign.start() - LOOKBEHIND_CHARACTERS, 0)
        name = text[name_start : sign.start()].rpartition("=")[2]
        if not _SECRET_NAME.search(name) or _is_quantity(name, text, position):
            continue
        if assigned := _ASSIGNED_VALUE.match(text, position):
            position = assigned.end()
            if is_secret_variable(name, assigned["value"]):
                yield Span(*assigned.span("value"), (name_start, position))


def find_unfinished_secret(text: str) -> int:
    """Return where a token or the password of a URL may begin at the end of a text, or else the text's length."""
    matches = (_UNFINISHED_TOKEN.search(text), _UNFINISHED_URL.search(text))
    return min((match.start() for match in matches if match), default=len(text))


def mask(text: str, spans: Iterable[Span]) -> str:
    """Replace the spans with MASK."""
    pieces = []
    position = 0
    for start, end, _ in sorted(spans):
        if start >= position:
            pieces += [text[position:start], MASK]
        position = max(position, end)
    return "".join(pieces) + text[position:]
