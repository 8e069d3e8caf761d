"""Fits alert messages into the size limits of chat services and escapes untrusted text.

Text is truncated before escaping and markup are applied, so a cut never splits a character, escape sequence or tag.
"""

import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace

from ciuic_api.reasons import Text
from ciuic_operator.outputs.alerts.model import Message
from ciuic_operator.outputs.alerts.render import RenderedAlert, Row, render_alert

MANY = Text("{count} alerts", "{count} 条告警")
MORE = Text("and {count} more: {kinds}", "另有 {count} 条：{kinds}")
DROPPED = Text("{count} earlier alerts could not be delivered.", "此前有 {count} 条告警未能送达。")
MAX_DETAILED_ALERTS = 5
"""A message shows details for at most this many alerts, and only headlines for the rest."""
DETAILS_BYTES = (1200, 400, 120)
"""An alert's cause and remedy are truncated to each of these sizes in turn until the message fits."""


@dataclass(frozen=True, kw_only=True)
class Content:
    title: str
    alerts: tuple[RenderedAlert, ...]
    notes: tuple[str, ...] = ()
    """Notes about alerts that were omitted from the message or dropped earlier."""


def fit_message(message: Message, size: Callable[[Content], int], limit: int) -> Content:
    """Return as much of the message as fits, so that `size(content)` is at most `limit`."""
    alerts = message.display_order
    texts = [render_alert(alert, message.language) for alert in alerts]
    headlines = [text.without_details() for text in texts]

    def fit_prefix(entries: list[RenderedAlert], minimum: int) -> Content | None:
        """Return the content with as many of the first entries as fit, or None if that is fewer than `minimum`."""
        counts = range(minimum, len(entries) + 1)
        fitting = bisect_right(counts, limit, key=lambda count: size(_build_content(message, entries[:count])))
        if not fitting:
            return None
        return _build_content(message, entries[: counts[fitting - 1]])

    if detailed := _select_detailed(message):
        # Details must not push another namespace out of the message.
        required = max(detailed[-1] + 1, len({alert.namespace for alert in alerts}))
        for limit_bytes in DETAILS_BYTES:
            entries = list(headlines)
            for index in detailed:
                entries[index] = _truncate_details(texts[index], limit_bytes)
            if content := fit_prefix(entries, required):
                return content
    return fit_prefix(headlines, 1) or _build_content(message, [])


def _select_detailed(message: Message) -> list[int]:
    """Return the display positions of the alerts that keep their details.

    Namespaces with fewer alerts have priority.
    """
    selected = set()
    remaining = MAX_DETAILED_ALERTS
    for namespace, count in reversed(Counter(alert.namespace for alert in message.alerts).most_common()):
        if count <= remaining:
            selected.add(namespace)
            remaining -= count
    return [index for index, alert in enumerate(message.display_order) if alert.namespace in selected]


def _build_content(message: Message, shown: list[RenderedAlert]) -> Content:
    alerts = message.display_order
    language = message.language
    notes = []
    if omitted := Counter(str(alert.kind) for alert in alerts[len(shown) :]):
        kinds = ", ".join(f"{number} {kind}" for kind, number in omitted.most_common())
        notes.append(MORE.translate(language).format(count=omitted.total(), kinds=kinds))
    if message.dropped:
        notes.append(DROPPED.translate(language).format(count=message.dropped))
    title = render_alert(alerts[0], language).headline
    if len(alerts) > 1:
        title = f"{MANY.translate(language).format(count=len(alerts))}: {title}"
    return Content(title=title, alerts=tuple(shown), notes=tuple(notes))


def format_rows(alert: RenderedAlert, escape: Callable[[str], str], code: Callable[[str], str]) -> list[Row]:
    """Return the label and escaped text of each line below an alert's headline."""
    rows = [(row[0], escape(row[1])) for row in (alert.cause, *alert.lines, alert.remedy) if row is not None]
    if alert.command is not None:
        label, command = alert.command
        rows.append((label, code(command)))
    return rows


def _truncate_details(alert: RenderedAlert, limit_bytes: int) -> RenderedAlert:
    def truncate(row: Row | None) -> Row | None:
        return None if row is None else (row[0], truncate_utf8(row[1], limit_bytes))

    return replace(alert, cause=truncate(alert.cause), remedy=truncate(alert.remedy))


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
    """Return the text on one line, with mentions, URLs and host names altered so that chat clients do not activate
    them."""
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
