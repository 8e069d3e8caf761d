"""The file-based protocol with which ranks request token data and weights in S3 from their agent.

Ranks have no S3 credentials. Each writes a list of the files it needs, most urgent first, to a shared directory and waits for
them to appear. The agent downloads and verifies the files and keeps them while they are requested. Both sides always write
their complete state, so a missed update does no harm.
"""

import itertools
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

_ASKED, _PROBLEMS = "asked-", "problems"


class Piece(NamedTuple):
    file: str
    """The object key, relative to the URL of the requested file."""
    start: int
    end: int

    @property
    def size_bytes(self) -> int:
        return self.end - self.start


class DataFile(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    """The name under which the downloaded file appears in the shared directory."""
    url: str
    """The location to download from, in the form `s3://bucket/key`."""
    size_bytes: int | None = None
    crc32: int | None = None
    """The expected checksum. Small files of unknown size and checksum are downloaded again for each attempt."""
    pieces: tuple[Piece, ...] = ()
    """If set, the file is the concatenation of these byte ranges of objects under `url`."""
    optional: bool = False
    """If true, a missing object results in an empty file instead of an error."""


class Problem(msgspec.Struct, frozen=True):
    message: str
    lasting: bool
    """True if retrying the download cannot succeed until the user fixes the cause."""


_encoder = msgspec.json.Encoder()
_files = msgspec.json.Decoder(tuple[DataFile, ...])
_problems = msgspec.json.Decoder(dict[str, Problem])


def ask(folder: Path, asker: str, files: Iterable[DataFile]) -> None:
    """Request files from the agent, replacing this requester's previous list."""
    _write(folder / f"{_ASKED}{asker}", _encoder.encode(tuple(files)))


def asked(folder: Path) -> tuple[DataFile, ...]:
    """Return all requested files without duplicates, interleaved so that each requester's most urgent file comes first."""
    each = [_files.decode(path.read_bytes()) for path in sorted(folder.glob(f"{_ASKED}*"))]
    files = itertools.chain.from_iterable(itertools.zip_longest(*each))
    return tuple(dict.fromkeys(file for file in files if file is not None))


def brought(folder: Path) -> list[Path]:
    """List the downloaded files, including those that are no longer requested."""
    return [path for path in folder.iterdir() if not path.name.startswith((".", _ASKED, _PROBLEMS))]


def tell(folder: Path, problems: Mapping[str, Problem]) -> None:
    """Publish the current download errors to the ranks, keyed by file name."""
    _write(folder / _PROBLEMS, _encoder.encode(problems))


def problem(folder: Path, name: str) -> Problem | None:
    try:
        return _problems.decode((folder / _PROBLEMS).read_bytes()).get(name)
    except FileNotFoundError:
        return None


def _write(path: Path, data: bytes) -> None:
    """Replace a file atomically, so that readers never see partial content."""
    draft = path.with_name(f".{path.name}")
    draft.write_bytes(data)
    draft.rename(path)
