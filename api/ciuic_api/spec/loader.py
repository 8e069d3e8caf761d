"""Parses and writes YAML manifests in the same way as kubectl."""

import re
from typing import Any

import yaml

MAX_FILE_BYTES = 4 * 1024**2
"""This leaves room for several ConfigMaps of the largest size."""
MAX_FILE_DEPTH = 64
TOO_LARGE = (
    f"has more than {MAX_FILE_BYTES // 1024**2} MiB, which is the limit; put data and code into files of their own"
)

_TAG = "tag:yaml.org,2002:"
_TIME = re.compile(r"[-+]?[0-9][0-9_]*(:[0-5]?[0-9])+(\.[0-9_]*)?$")


class _KubectlLoader(yaml.SafeLoader):
    """A YAML loader that follows kubectl where it differs from PyYAML.

    It reads 4e-4 as a float, 1e5 as an integer, and 2026-12-17 and 12:30 as strings. It rejects duplicate keys, because
    the first value would be silently lost. It raises ValueError beyond the limits, for which an alias counts as a copy.
    """

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._depth = 0
        self._deepest = 0
        self._size = 0
        self._extents: dict[yaml.Node | None, tuple[int, int]] = {}
        """The size and the height of each finished node."""

    def compose_node(self, parent: Any, index: Any) -> yaml.Node | None:
        event = self.peek_event()  # type: ignore[no-untyped-call]
        outer_size = self._size
        outer_deepest = self._deepest
        size, height = 1 + len(getattr(event, "value", "")), 1
        if isinstance(event, yaml.AliasEvent) and event.anchor in self.anchors:
            # A node that is not finished contains itself.
            size, height = self._extents.get(self.anchors[event.anchor], (0, MAX_FILE_DEPTH))
        self._size += size
        self._deepest = self._depth + height
        location = f"line {event.start_mark.line + 1}"
        if self._deepest > MAX_FILE_DEPTH:
            raise ValueError(
                f"{location} is nested more than {MAX_FILE_DEPTH} levels deep, which is the limit; flatten it"
            )
        if self._size > MAX_FILE_BYTES:
            raise ValueError(f"up to {location}, with its aliases expanded, {TOO_LARGE}")
        self._depth += 1
        node = super().compose_node(parent, index)
        self._depth -= 1
        self._extents[node] = (self._size - outer_size, self._deepest - self._depth)
        self._deepest = max(self._deepest, outer_deepest)
        return node

    def scan_to_next_token(self) -> None:
        """Also skip tabs in brackets and braces, with which pasted JSON may be indented."""
        super().scan_to_next_token()
        while self.flow_level and self.peek() == "\t":
            self.forward()
            super().scan_to_next_token()

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        node = super().compose_mapping_node(anchor)
        seen = set()
        for key, _ in node.value:
            if not isinstance(key, yaml.ScalarNode) or key.tag == f"{_TAG}merge":
                continue
            if (key.tag, key.value) in seen:
                raise yaml.composer.ComposerError(
                    None, None, f"{key.value} is a duplicate key; merge the two entries", key.start_mark
                )
            seen.add((key.tag, key.value))
        return node

    def construct_number(self, node: yaml.ScalarNode) -> float | int:
        number = float(self.construct_yaml_float(node))
        return int(number) if "e" in node.value.lower() and number.is_integer() else number


_KubectlLoader.yaml_implicit_resolvers = {
    first: [(f"{_TAG}str", _TIME), *((tag, rule) for tag, rule in resolvers if tag != f"{_TAG}timestamp")]
    for first, resolvers in _KubectlLoader.yaml_implicit_resolvers.items()
}
_KubectlLoader.add_implicit_resolver(
    f"{_TAG}float", re.compile(r"[-+]?(\.\d+|\d+(\.\d*)?)[eE][-+]?\d+$"), list("-+.0123456789")
)
_KubectlLoader.add_constructor(f"{_TAG}float", _KubectlLoader.construct_number)


class _KubectlDumper(yaml.SafeDumper):
    """A YAML dumper that quotes the strings that kubectl would read as numbers or booleans, such as 3e-5 and y."""

    def represent_text(self, text: str) -> yaml.ScalarNode:
        style = None
        if "\n" in text:
            style = "|"
        elif re.fullmatch(r"[yYnN]|[-+.]*[0-9][-+._0-9a-fA-FoOxX]*", text):
            style = '"'
        return self.represent_scalar(f"{_TAG}str", text, style)


_KubectlDumper.add_representer(str, _KubectlDumper.represent_text)


def dump_document(document: Any) -> str:
    """Serialize one YAML document, keeping the order of its keys."""
    return yaml.dump(document, Dumper=_KubectlDumper, sort_keys=False, allow_unicode=True, width=120)


def load_documents(text: str) -> list[Any]:
    """Parse all non-empty YAML documents in a string. Raises ValueError with the line number if the YAML is invalid."""
    if len(text) > MAX_FILE_BYTES:
        raise ValueError(TOO_LARGE)
    try:
        return [document for document in yaml.load_all(text, _KubectlLoader) if document is not None]
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        location = f"line {mark.line + 1} " if mark else ""
        raise ValueError(f"{location}is not valid YAML: {getattr(error, 'problem', None) or error}") from error
