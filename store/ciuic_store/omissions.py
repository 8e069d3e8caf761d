"""Counts and names the files that a job has left out of its results, in lists of a bounded size."""

import enum
from collections.abc import Iterable

import msgspec

MAX_NAMES = 100
"""This many files are named for each reason. The others are only counted."""
MAX_REASONS = 32
MAX_TEXT_CHARACTERS = 500


class Cause(enum.StrEnum):
    """The reason for which a file is left out, as the user reads it."""

    # A pod has not stored the file.
    DATA = "it was written before the first step, and was taken for input data"
    HIDDEN = "it is a hidden directory"
    CORE_DUMP = "it is a core dump"
    CREDENTIAL_NAME = "it has the name of a credential"
    LOGIN = "it has the name of a credential, and was written before the first step"
    DELAYED = "its newest files had yet to be uploaded"
    CHANGED = "another program has changed it after the command had ended"
    SEARCH_LIMIT = "the search ends after 2,000,000 files"
    CROWDED = "the directory has too many files"
    UNREADABLE = "it cannot be read"
    ENCODING = "its name is not valid UTF-8"

    # The file is stored, but has no plain copy.
    OLDER_SAVE = "it belongs to an older save, so only download gives it"
    LARGE_SAVE = "its save is too large to be copied, so only download gives it"
    INPUT = "it was taken for input data, so only download gives it"
    TOOL = "it belongs to git or to a Python environment, so only download gives it"
    CREDENTIAL = "it may hold a credential, so only download gives it"
    UNUSABLE_NAME = "its name is invalid or in use"
    OBJECT_LIMIT = "at most 10,000 files are copied, so only download gives it"


_EXPECTED = frozenset(
    (
        Cause.DATA,
        Cause.HIDDEN,
        Cause.LOGIN,
        Cause.DELAYED,
        Cause.CHANGED,
        Cause.CORE_DUMP,
        Cause.OLDER_SAVE,
        Cause.LARGE_SAVE,
        Cause.INPUT,
        Cause.TOOL,
    )
)


class Omission(msgspec.Struct, frozen=True, rename="camel"):
    """The files that are left out for one reason. A directory that was not listed counts as one file."""

    reason: str
    count: int
    names: tuple[str, ...]
    is_expected: bool = False
    """Whether healthy jobs have such files too, so that they deserve no warning."""


class StoredOmissions(msgspec.Struct, frozen=True):
    """What is missing from a slot's index of results."""

    own: tuple[Omission, ...] = ()
    inherited: tuple[Omission, ...] = ()
    """What was lost with the slot's earlier pods, and which no later search can therefore find."""


class Omissions:
    """Collects omissions by their reason. Its size is bounded, even if they come from the store."""

    def __init__(self, omissions: Iterable[Omission] = ()) -> None:
        self._by_reason: dict[str, Omission] = {}
        self.extend(omissions)

    def add(self, cause: Cause, *names: str, count: int | None = None) -> None:
        """Add some files. `count` is their number if the names are only examples."""
        self.extend([Omission(cause.value, len(names) if count is None else count, names, cause in _EXPECTED)])

    def extend(self, omissions: Iterable[Omission]) -> None:
        for new in omissions:
            reason = new.reason[:MAX_TEXT_CHARACTERS]
            if new.count <= 0 or (reason not in self._by_reason and len(self._by_reason) >= MAX_REASONS):
                continue
            old = self._by_reason.get(reason) or Omission(reason, 0, (), new.is_expected)
            names = old.names
            if len(names) < MAX_NAMES:
                added = (name[:MAX_TEXT_CHARACTERS] for name in new.names[:MAX_NAMES])
                names = tuple(dict.fromkeys((*names, *added)))[:MAX_NAMES]
            self._by_reason[reason] = Omission(reason, old.count + new.count, names, old.is_expected)

    def list_all(self) -> tuple[Omission, ...]:
        return tuple(self._by_reason.values())

    def list_unexpected(self) -> tuple[Omission, ...]:
        return tuple(omission for omission in self._by_reason.values() if not omission.is_expected)

    def count_unexpected(self) -> int:
        return sum(omission.count for omission in self.list_unexpected())


def describe_omission(omission: Omission, max_names: int) -> str:
    """Return a phrase such as "a, b (5 in all): it cannot be read". A name may stand for many files."""
    names = omission.names[:max_names]
    if not names:
        return f"{omission.count:,} of its files: {omission.reason}"
    total = f" ({omission.count:,} in all)" if omission.count > len(names) else ""
    return f"{', '.join(names)}{total}: {omission.reason}"
