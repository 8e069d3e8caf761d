"""Which words of a message fit: whole texts where they do, shorter ones where they do not. Pure; used by the chat formats.

What is too long is shortened as plain text, before a format escapes it and adds its markup. So a cut never falls into a
character, an escape or a tag.
"""

import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace

from ciuic_operator.alerts.locale_en import ENGLISH
from ciuic_operator.alerts.locale_zh import CHINESE
from ciuic_operator.alerts.model import Message
from ciuic_operator.alerts.render import Told, Words, told

WORDS = {"en": ENGLISH, "zh": CHINESE}
IN_FULL = 5
"""A message shows details for at most this many alerts, and only headlines for the rest."""
DETAILS_BYTES = (1200, 400, 120)
"""Tried one after the other."""


@dataclass(frozen=True, kw_only=True)
class Content:
    title: str
    told: tuple[Told, ...]
    remarks: tuple[str, ...] = ()
    """What the message leaves out."""
    then: str


def fitted(message: Message, size: Callable[[Content], int], limit: int) -> Content:
    """Return as much of the message as fits, so that `size(content)` is at most `limit`."""
    words = WORDS[message.language]
    alerts = message.display_order
    texts = [told(alert, words) for alert in alerts]

    def fit_prefix(entries: list[Told], minimum: int) -> Content | None:
        def prefix(count: int) -> Content:
            return _content(message, words, entries[:count], count)

        counts = range(minimum, len(entries) + 1)
        fitting = bisect_right(counts, limit, key=lambda count: size(prefix(count)))
        return prefix(counts[fitting - 1]) if fitting else None

    if detailed := _select_detailed(message):
        # Details must not push another namespace out of the message.
        required = max(detailed[-1] + 1, len({alert.namespace for alert in alerts}))
        for limit_bytes in DETAILS_BYTES:
            entries = [_shorter(text, limit_bytes) if i in detailed else text.brief() for i, text in enumerate(texts)]
            if content := fit_prefix(entries, required):
                return content
    return fit_prefix([text.brief() for text in texts], 1) or _content(message, words, [], 0)


def _select_detailed(message: Message) -> list[int]:
    """Return the display positions of the alerts that keep their details. Namespaces with fewer alerts have priority."""
    selected = set()
    remaining = IN_FULL
    for namespace, count in reversed(Counter(alert.namespace for alert in message.alerts).most_common()):
        if count <= remaining:
            selected.add(namespace)
            remaining -= count
    return [index for index, alert in enumerate(message.display_order) if alert.namespace in selected]


def _content(message: Message, words: Words, shown: list[Told], count: int) -> Content:
    alerts = message.display_order
    left_out = Counter(str(alert.kind) for alert in alerts[count:])
    kinds = ", ".join(f"{number} {kind}" for kind, number in left_out.most_common())
    remarks = [words.more.format(count=len(alerts) - count, kinds=kinds)] if left_out else []
    if message.dropped:
        remarks.append(words.dropped.format(count=message.dropped))
    first = told(alerts[0], words).headline
    title = first if len(alerts) == 1 else f"{words.many.format(count=len(alerts))}: {first}"
    return Content(title=title, told=tuple(shown), remarks=tuple(remarks), then=words.then)


def rows(one: Told, then: str, escaped: Callable[[str], str], code: Callable[[str], str]) -> list[tuple[str, str]]:
    """Label and text of each line below the headline, the text in a format's own escapes."""
    found = [(label, escaped(text)) for label, text in one.lines]
    if one.details is not None:
        label, text = one.details
        found.append((label, escaped(text)))
    if one.next is not None:
        label, first, command = one.next
        found.append((label, f"{escaped(first)}{then if first else ''}{code(command)}"))
    return found


def _shorter(one: Told, limit_bytes: int) -> Told:
    if one.details is None:
        return one
    label, text = one.details
    return replace(one, details=(label, shortened(text, limit_bytes)))


def shortened(text: str, limit_bytes: int) -> str:
    """At most so many bytes of UTF-8, never half a character."""
    data = text.encode()
    if len(data) <= limit_bytes:
        return text
    return data[: limit_bytes - len("…".encode())].decode(errors="ignore").rstrip() + "…"


def one_line(text: str) -> str:
    """Without line breaks, control and direction marks: what a user's program wrote must not look like ours."""
    return " ".join("".join(c if c.isprintable() else " " for c in text).split())


_URL_SEPARATOR = re.compile(r"(?<!\bs3)://")
_DOTTED_NAME = re.compile(r"(?P<slashes>//)?(?P<name>[\w-]+(?:\.[\w-]+)*)(?=(?P<path>/)?)", re.ASCII)
_COMMON_TLDS = frozenset({"com", "cn", "net", "org", "io", "co", "me", "ai", "top", "xyz", "ru"})
_KUBERNETES_DOMAINS = (".ciuic.io", ".kubernetes.io", ".k8s.io", ".nvidia.com", ".amd.com", ".huawei.com")
"""Label and resource names under these domains, such as nvidia.com/gpu, must stay readable."""


def defang(text: str) -> str:
    """Return the text on one line, with mentions, URLs and host names altered so that chat clients do not activate them."""
    text = _DOTTED_NAME.sub(_defang_host, one_line(text))
    return _URL_SEPARATOR.sub("[:]//", text).replace("@", "＠")


def _defang_host(match: re.Match[str]) -> str:
    # Names such as train.py and torch.cuda are valid host names too, so a dot alone is not enough.
    name = match["name"].lower()
    suffix = name.rpartition(".")[2]
    has_path = match["path"] and suffix.isalpha()
    is_host = match["slashes"] or has_path or name.startswith("www.") or suffix in _COMMON_TLDS
    if is_host and not f".{name}".endswith(_KUBERNETES_DOMAINS):
        return match[0].replace(".", "[.]")
    return match[0]


_LOOKALIKES = str.maketrans({"<": "＜", ">": "＞", "[": "［", "]": "］", "`": "ˋ", "*": "＊"})
"""WeCom's and DingTalk's markdown have no escape character, so signs that mean something become ones that look like it."""
_ENTITY_START = re.compile(r"&(?=#?\w+;)")
"""Markdown decodes HTML entities, which could spell out a URL."""


def plain(text: str) -> str:
    """For markdown without escapes, behind a label: no mention (<@all>), link, picture or font comes out of it."""
    return _ENTITY_START.sub("＆", defang(text)).translate(_LOOKALIKES)


def as_code(command: str) -> str:
    """A command between backticks stays as it is to be typed; it is made of names that Kubernetes has checked."""
    return f"`{one_line(command).replace('`', '')}`".replace("<@", "< @")
