"""Decides which files a path of raw training data names. The trainer reads them, and the client compares them."""

import glob
import os
import re
from collections.abc import Callable, Collection
from functools import cache
from pathlib import Path, PurePosixPath

COMPRESSIONS = {".gz": "gzip", ".zst": "zstd", ".zstd": "zstd"}
JSON_SUFFIXES = (".jsonl", ".ndjson", ".json")
TOKEN_SUFFIXES = (".bin", ".npy")
SECONDARY_SUFFIXES = (".arrow", ".csv", ".tsv")
"""In a directory, these files count only if there are no others. They are often metadata."""
DATASET_METADATA = ("dataset_info.json", "dataset_dict.json", "state.json")
"""The datasets library writes these beside the data."""
DATA_SUFFIXES = (*JSON_SUFFIXES, ".parquet", *SECONDARY_SUFFIXES, ".txt", *TOKEN_SUFFIXES)
WORKBOOK_SUFFIXES = (".xlsx", ".xls", ".ods")
"""In a directory, these files count only if there are no secondary ones either."""
RUN_MARKERS = (("places", "state"), ("attempts", "claims"))
"""The directory of the local runs has the first two entries, and a run in a store the others."""
MODEL_MARKERS = (("config.json", "tokenizer_config.json"), ("adapter_config.json",))
WILDCARD = re.compile(r"[*?\[]")


def split_suffixes(name: str) -> tuple[str, str | None]:
    """Return the suffix that gives a file's format, and the name of its compression codec if it has one."""
    path = PurePosixPath(name.lower())
    codec = COMPRESSIONS.get(path.suffix)
    if codec:
        path = path.with_suffix("")
    return path.suffix, codec


def list_data_files(path: str, on_note: Callable[[str], object] = lambda note: None) -> list[str]:
    """List a file, the data files below a directory, or the files that match a pattern, in the order of reading."""
    if Path(path).is_dir():
        files = [file for file in Path(path).rglob("*") if is_data_file(str(file.relative_to(path)))]
        return choose_directory_files(str(Path(path)), _select_files(files, Path(path)), on_note)
    if WILDCARD.search(path) and not Path(path).exists():
        names = glob.glob(path, recursive=True)  # noqa: PTH207 - the pattern is absolute
        return _select_files(list(map(Path, names)), Path(WILDCARD.split(path)[0] + "*").parent)
    return [str(Path(path))]


def _select_files(paths: list[Path], base: Path) -> list[str]:
    """Sort the files, and leave out those of the runs and models below `base`, whose JSON files are no records."""
    is_excluded = cache(lambda directory: has_markers(base / directory, (*RUN_MARKERS, *MODEL_MARKERS)))
    files = [path for path in paths if not any(map(is_excluded, path.relative_to(base).parents[:-1]))]
    return sorted(str(file) for file in files if not file.is_dir())


def has_markers(directory: Path, markers: tuple[tuple[str, ...], ...]) -> bool:
    """Return whether a directory has all the entries of one group."""
    return any(all(os.path.lexists(directory / name) for name in group) for group in markers)


def is_data_file(relative_path: str) -> bool:
    """Return whether a file in a directory may hold data. Excel keeps a lock file with ~$ beside an open workbook."""
    name = Path(relative_path).name
    suffix, _ = split_suffixes(name)
    is_hidden = any(part.startswith(".") for part in relative_path.split("/"))
    is_workbook = suffix in WORKBOOK_SUFFIXES and not name.startswith("~$")
    return not is_hidden and name not in DATASET_METADATA and (suffix in DATA_SUFFIXES or is_workbook)


def choose_directory_files(directory: str, files: Collection[str], on_note: Callable[[str], object]) -> list[str]:
    """Return the data files of a directory that are read, and name each of the others in a note."""
    visible = {file: _rank_format(file) for file in files if "/_" not in "/" + file.removeprefix(f"{directory}/")}
    best = min(visible.values(), default=0)
    for file in files:
        if file not in visible:
            on_note(f"{file} is left out, because a name in its path begins with _; to read it, name it as data")
        elif visible[file] > best:
            on_note(f"{file} is left out, because {directory} has data in another format; to read it, name it as data")
    return [file for file, rank in visible.items() if rank == best]


def _rank_format(name: str) -> int:
    suffix, _ = split_suffixes(name)
    return 2 if suffix in WORKBOOK_SUFFIXES else int(suffix in SECONDARY_SUFFIXES)
