"""How a rank asks its agent for token data and weights in S3, and finds them: everything lies in one folder of the attempt.

A rank has no credentials. It writes what it reads now and soon, in that order, and waits until a name is there; the agent
brings the files, checked, and keeps them for as long as somebody asks. Both sides repeat themselves: nothing is lost.
"""

import itertools
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

_ASKED, _PROBLEMS = "asked-", "problems"


class Piece(NamedTuple):
    file: str
    """Its key below the url."""
    start: int
    end: int

    @property
    def size_bytes(self) -> int:
        return self.end - self.start


class DataFile(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    """Of the file in the folder, once it is there."""
    url: str
    """`s3://bucket/key`"""
    size_bytes: int | None = None
    crc32: int | None = None
    """Both None: a small file whose content is not known before. It is read anew for each attempt."""
    pieces: tuple[Piece, ...] = ()
    """Instead of one object: these bytes of objects below `url`, one behind the other."""
    optional: bool = False
    """An empty file where there is no such object."""


class Problem(msgspec.Struct, frozen=True):
    message: str
    lasting: bool
    """It does not pass by itself: somebody has to act."""


_encoder = msgspec.json.Encoder()
_files = msgspec.json.Decoder(tuple[DataFile, ...])
_problems = msgspec.json.Decoder(dict[str, Problem])


def ask(folder: Path, asker: str, files: Iterable[DataFile]) -> None:
    """Instead of what this asker asked for before."""
    _write(folder / f"{_ASKED}{asker}", _encoder.encode(tuple(files)))


def asked(folder: Path) -> tuple[DataFile, ...]:
    """By all askers, what each needs first first."""
    each = [_files.decode(path.read_bytes()) for path in sorted(folder.glob(f"{_ASKED}*"))]
    files = itertools.chain.from_iterable(itertools.zip_longest(*each))
    return tuple(dict.fromkeys(file for file in files if file is not None))


def brought(folder: Path) -> list[Path]:
    """What is there, asked for or not any more."""
    return [path for path in folder.iterdir() if not path.name.startswith((".", _ASKED, _PROBLEMS))]


def tell(folder: Path, problems: Mapping[str, Problem]) -> None:
    """Which files can not be brought, by name."""
    _write(folder / _PROBLEMS, _encoder.encode(problems))


def problem(folder: Path, name: str) -> Problem | None:
    try:
        return _problems.decode((folder / _PROBLEMS).read_bytes()).get(name)
    except FileNotFoundError:
        return None


def _write(path: Path, data: bytes) -> None:
    """Whoever sees it sees it whole."""
    draft = path.with_name(f".{path.name}")
    draft.write_bytes(data)
    draft.rename(path)
