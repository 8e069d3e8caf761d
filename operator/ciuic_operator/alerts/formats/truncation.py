"""Fits alert messages into the size limits of chat services and escapes untrusted text.

Text is truncated before escaping and markup are applied, so a cut never splits a character, escape sequence or tag.
"""

import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace

from ciuic_operator.alerts.locale_en import ENGLISH
from ciuic_operator.alerts.locale_zh import CHINESE
from ciuic_operator.alerts.model import Message
from ciuic_operator.alerts.render import Locale, RenderedAlert, render_alert

LOCALES = {"en": ENGLISH, "zh": CHINESE}
MAX_DETAILED_ALERTS = 5
"""A message shows details for at most this many alerts, and only headlines for the rest."""
DETAILS_BYTES = (1200, 400, 120)
"""An alert's details are truncated to each of these sizes in turn until the message fits."""


@dataclass(frozen=True, kw_only=True)
class Content:
    title: str
    alerts: tuple[RenderedAlert, ...]
    notes: tuple[str, ...] = ()
    """Notes about alerts that were omitted from the message or dropped earlier."""
    then: str


def fit_message(message: Message, size: Callable[[Content], int], limit: int) -> Content:
    """Return as much of the message as fits, so that `size(content)` is at most `limit`."""
    locale = LOCALES[message.language]
    alerts = message.display_order
    texts = [render_alert(alert, locale) for alert in alerts]

    def fit_prefix(entries: list[RenderedAlert], minimum: int) -> Content | None:
        def prefix(count: int) -> Content:
            return _build_content(message, locale, entries[:count], count)

        counts = range(minimum, len(entries) + 1)
        fitting = bisect_right(counts, limit, key=lambda count: size(prefix(count)))
        return prefix(counts[fitting - 1]) if fitting else None

    if detailed := _select_detailed(message):
        # Details must not push another namespace out of the message.
        required = max(detailed[-1] + 1, len({alert.namespace for alert in alerts}))
        for limit_bytes in DETAILS_BYTES:
            entries = [
                _truncate_details(text, limit_bytes) if i in detailed else text.without_details()
                for i, text in enumerate(texts)
            ]
            if content := fit_prefix(entries, required):
                return content
    return fit_prefix([text.without_details() for text in texts], 1) or _build_content(message, locale, [], 0)


def _select_detailed(message: Message) -> list[int]:
    """Return the display positions of the alerts that keep their details. Namespaces with fewer alerts have priority."""
    selected = set()
    remaining = MAX_DETAILED_ALERTS
    for namespace, count in reversed(Counter(alert.namespace for alert in message.alerts).most_common()):
        if count <= remaining:
            selected.add(namespace)
            remaining -= count
    return [index for index, alert in enumerate(message.display_order) if alert.namespace in selected]


def _build_content(message: Message, locale: Locale, shown: list[RenderedAlert], count: int) -> Content:
    alerts = message.display_order
    omitted = Counter(str(alert.kind) for alert in alerts[count:])
    kinds = ", ".join(f"{number} {kind}" for kind, number in omitted.most_common())
    notes = [locale.more.format(count=len(alerts) - count, kinds=kinds)] if omitted else []
    if message.dropped:
        notes.append(locale.dropped.format(count=message.dropped))
    first = render_alert(alerts[0], locale).headline
    title = first if len(alerts) == 1 else f"{locale.many.format(count=len(alerts))}: {first}"
    return Content(title=title, alerts=tuple(shown), notes=tuple(notes), then=locale.then)


def format_rows(
    alert: RenderedAlert, then: str, escape: Callable[[str], str], code: Callable[[str], str]
) -> list[tuple[str, str]]:
    """Return the label and escaped text of each line below an alert's headline."""
    result = [(label, escape(text)) for label, text in alert.lines]
    if alert.details is not None:
        label, text = alert.details
        result.append((label, escape(text)))
    if alert.next is not None:
        label, first, command = alert.next
        result.append((label, f"{escape(first)}{then if first else ''}{code(command)}"))
    return result


def _truncate_details(alert: RenderedAlert, limit_bytes: int) -> RenderedAlert:
    if alert.details is None:
        return alert
    label, text = alert.details
    return replace(alert, details=(label, truncate_utf8(text, limit_bytes)))


def truncate_utf8(text: str, limit_bytes: int) -> str:
    """Truncate text to at most `limit_bytes` of UTF-8 without splitting a character."""
    data = text.encode()
    if len(data) <= limit_bytes:
        return text
    return data[: limit_bytes - len("…".encode())].decode(errors="ignore").rstrip() + "…"


def collapse_to_line(text: str) -> str:
    """Replace line breaks and control characters with spaces, so that a job's output cannot forge lines of an alert."""
    return " ".join("".join(c if c.isprintable() else " " for c in text).split())


_URL_SEPARATOR = re.compile(r"(?<!\bs3)://")
_DOTTED_NAME = re.compile(r"(?P<slashes>//)?(?P<name>[\w-]+(?:\.[\w-]+)*)(?=(?P<path>/)?)", re.ASCII)
_COMMON_TLDS = frozenset({"com", "cn", "net", "org", "io", "co", "me", "ai", "top", "xyz", "ru"})
_KUBERNETES_DOMAINS = (".ciuic.io", ".kubernetes.io", ".k8s.io", ".nvidia.com", ".amd.com", ".huawei.com")
"""Label and resource names under these domains, such as nvidia.com/gpu, must stay readable."""


def defang(text: str) -> str:
    """Return the text on one line, with mentions, URLs and host names altered so that chat clients do not activate them."""
    text = _DOTTED_NAME.sub(_defang_host, collapse_to_line(text))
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
"""WeCom and DingTalk Markdown has no escape syntax, so special characters are replaced with similar-looking ones."""
_ENTITY_START = re.compile(r"&(?=#?\w+;)")
"""Markdown decodes HTML entities, which could spell out a URL."""


def escape_markdown(text: str) -> str:
    """Neutralize mentions, links, images and font tags in inline text for WeCom and DingTalk Markdown."""
    return _ENTITY_START.sub("＆", defang(text)).translate(_LOOKALIKES)


def format_code(command: str) -> str:
    """Format a command as inline code. It needs no defanging because it only contains names validated by Kubernetes."""
    return f"`{collapse_to_line(command).replace('`', '')}`".replace("<@", "< @")
