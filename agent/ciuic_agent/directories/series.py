"""Learns which number in a path counts a script's saves. It does no I/O.

A single name does not tell: `resnet-224/last.pt` and `step-224/model.pt` look alike. A number is taken to count saves only
after it has grown from one save to the next, or if it is the step at which the script saved.

The path up to the component with that number is an *entry*, such as `run-2/step-100`. The entries that differ only in the
numbers that were seen to change are a *series*, such as `run-2/step-#`. A *template* is a path without any of its numbers.
What is learned belongs to the entry's template, so it also applies to `run-3/step-100` and to each rank's file.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from typing import NamedTuple

from ciuic.ipc.checkpoint_directory import mask_timestamps
from ciuic_store.archive import SeriesEvidence, SeriesRule

MAX_RULES = 256
_NUMBER = re.compile(r"[0-9]+\.[0-9]+|[0-9]+")
_MAX_COUNTER_DIGITS = 15


class Name(NamedTuple):
    entry: str
    """The path up to the component with the counter. Without one, it is the whole path."""
    series: str
    pattern: str
    """The series and the template of the rest of the path, which are the same in each save."""
    number: int = 0
    evidence: SeriesEvidence = SeriesEvidence.NONE


class _Tokens(NamedTuple):
    templates: tuple[str, ...]
    numbers: tuple[tuple[str, ...], ...]
    """The numbers of each component."""

    def get_key(self, depth: int) -> str:
        """Return the template of the entry that ends at this depth, which is the key of its rule."""
        return "/".join(self.templates[: depth + 1])

    def read_counter(self, depth: int, position: int) -> int | None:
        """Return a number if it can be a counter. A decimal, such as a loss, cannot."""
        if not 0 <= position < len(self.numbers[depth]):
            return None
        text = self.numbers[depth][position]
        return int(text) if text.isdecimal() and len(text) <= _MAX_COUNTER_DIGITS else None

    def list_differences(self, other: "_Tokens") -> list[tuple[int, int]]:
        """Return the depth and position of each number that differs from a path of the same template."""
        differences = []
        for depth, pairs in enumerate(map(zip, self.numbers, other.numbers)):
            for position, (own, theirs) in enumerate(pairs):
                if own != theirs:
                    differences.append((depth, position))
        return differences


@lru_cache(maxsize=2**17)
def _tokenize(path: str) -> _Tokens:
    components = [mask_timestamps(component) for component in path.split("/")]
    templates = tuple(_NUMBER.sub("{}", component) for component in components)
    return _Tokens(templates, tuple(tuple(_NUMBER.findall(component)) for component in components))


def get_template(path: str) -> str:
    return "/".join(_tokenize(path).templates)


class SeriesCatalog:
    """The series of one job. All paths are relative to a checkpoint directory."""

    def __init__(self, rules: Mapping[str, SeriesRule] | None = None) -> None:
        self.rules = dict(rules or {})
        """The rule for each template of an entry."""

    def parse(self, path: str) -> Name:
        """Return the entry, series and number of a path, according to the rules so far."""
        components, tokens = [mask_timestamps(component) for component in path.split("/")], _tokenize(path)
        found = self._find_rule(tokens)
        if found is None:
            return Name(path, "/".join(components), "/".join(components))
        depth, rule = found
        number = tokens.read_counter(depth, rule.counter) or 0
        components[depth] = _mask_numbers(components[depth], {rule.counter, *rule.varying})
        entry, series = "/".join(path.split("/")[: depth + 1]), "/".join(components[: depth + 1])
        return Name(entry, series, "/".join([series, *tokens.templates[depth + 1 :]]), number, rule.evidence)

    def _find_rule(self, tokens: _Tokens) -> tuple[int, SeriesRule] | None:
        """Return the innermost rule for a path, and the depth of its entry."""
        if not self.rules:
            return None
        for depth in reversed(range(len(tokens.templates))):
            rule = self.rules.get(tokens.get_key(depth))
            if rule is not None and tokens.read_counter(depth, rule.counter) is not None:
                return depth, rule
        return None

    def _add_rule(self, key: str, rule: SeriesRule) -> None:
        if key in self.rules or len(self.rules) < MAX_RULES:
            self.rules[key] = rule

    def compare(self, path: str, earlier: Iterable[str], evidence: SeriesEvidence) -> None:
        """Learn from a new file and the `earlier` files of its template, which belong to the previous save."""
        new = _tokenize(path)
        old = min(map(_tokenize, earlier), key=lambda tokens: len(new.list_differences(tokens)), default=new)
        differences = new.list_differences(old)
        if not differences:
            return
        depth = differences[0][0]
        varying = tuple(position for at_depth, position in differences if at_depth == depth)
        grown = {}
        for position in varying:
            number, before = new.read_counter(depth, position), old.read_counter(depth, position)
            if number is not None and before is not None and number > before:
                grown[position] = number
        if not grown:
            return
        counter = max(grown, key=grown.__getitem__)  # A step is larger than its epoch.
        self._merge_rule(new, depth, SeriesRule(counter, varying, evidence), grown)

    def _merge_rule(self, tokens: _Tokens, depth: int, rule: SeriesRule, grown: Mapping[int, int]) -> None:
        """Add a rule unless a better one applies to the path. `grown` has the numbers that have grown, by position."""
        key, found = tokens.get_key(depth), self._find_rule(tokens)
        if found is None:
            self._add_rule(key, rule)
            return
        known_depth, known = found
        if known_depth == depth and known.counter in grown:
            varying = tuple(sorted({*known.varying, *rule.varying}))
            self._add_rule(key, SeriesRule(known.counter, varying, max(known.evidence, rule.evidence)))
        elif known_depth < depth:
            # Within an entry, only training between two files shows that they are separate saves.
            if rule.evidence > SeriesEvidence.PAUSE and known.evidence < SeriesEvidence.CHECKPOINT:
                self._add_rule(key, rule)
        else:
            is_outer = depth < known_depth
            repeats_counter = is_outer and tokens.read_counter(known_depth, known.counter) == grown[rule.counter]
            was_between_shards = known.evidence is SeriesEvidence.PAUSE and (is_outer or known.counter in rule.varying)
            if repeats_counter or was_between_shards:
                del self.rules[tokens.get_key(known_depth)]
                self._add_rule(key, rule)

    def learn_step(self, paths: Collection[str], steps: range) -> None:
        """Learn from the files of one complete save which of their numbers is its step, which is in `steps`."""
        candidates: dict[str, tuple[int, int, int]] = {}
        tokenized = [_tokenize(path) for path in paths]
        for tokens in tokenized:
            if self._find_rule(tokens) is None and (found := _find_innermost_number(tokens, steps)):
                candidates[tokens.get_key(found[0])] = found
        for key, (depth, position, number) in sorted(candidates.items()):
            members = [tokens for tokens in tokenized if tokens.get_key(depth) == key]
            is_shared = all(tokens.read_counter(depth, position) == number for tokens in members)  # A rank is not.
            if is_shared and self._find_rule(members[0]) is None:
                self._add_rule(key, SeriesRule(position, (), SeriesEvidence.TRAINING))

    def strengthen(self, path: str, evidence: SeriesEvidence) -> None:
        """Raise the evidence of the rule for a path, if it has one."""
        tokens = _tokenize(path)
        if found := self._find_rule(tokens):
            depth, rule = found
            self.rules[tokens.get_key(depth)] = rule._replace(evidence=max(rule.evidence, evidence))

    def forget(self, path: str) -> None:
        """Drop the rule for a file that was written again, which shows that its number does not count saves."""
        tokens = _tokenize(path)
        if found := self._find_rule(tokens):
            del self.rules[tokens.get_key(found[0])]


def _find_innermost_number(tokens: _Tokens, wanted: range) -> tuple[int, int, int] | None:
    """Return the depth, position and value of a number. 0 and 1 are in too many names to be evidence."""
    for depth in reversed(range(len(tokens.numbers))):
        for position in reversed(range(len(tokens.numbers[depth]))):
            number = tokens.read_counter(depth, position)
            if number is not None and number > 1 and number in wanted:
                return depth, position, number
    return None


def _mask_numbers(component: str, positions: Collection[int]) -> str:
    for position, match in reversed(list(enumerate(_NUMBER.finditer(component)))):
        if position in positions:
            component = f"{component[: match.start()]}#{component[match.end() :]}"
    return component
