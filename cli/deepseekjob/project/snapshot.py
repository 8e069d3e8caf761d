"""Selects the files of a project directory and packs them into a snapshot.

The same files always give the same bytes, whatever their times, owners and order on disk, so the digest identifies the
code.

For each path, the first of these rules that applies decides:

1. Files that hold credentials are left out, unless .deepseekignore names them in a `!` line.
2. .deepseekignore, which has the syntax of .gitignore.
3. Files that git tracks are uploaded.
4. Caches, virtual environments and version control data are left out.
5. The .gitignore files, from the innermost directory up to the root of the repository.
6. The repository's info/exclude, and then the user's own list (core.excludesFile).
"""

import gzip
import hashlib
import io
import os
import posixpath
import re
import stat
import subprocess
import tarfile
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import IO

from pathspec import GitIgnoreSpec

from ciuic.protocol.units import format_bytes
from ciuic_api.decoding import OnNote, read_text
from ciuic_api.names import WORKSPACE_PATH
from ciuic_api.plurals import format_count
from ciuic_api.spec.project import DIGEST_PREFIX
from ciuic_store.credential_files import find_credential
from deepseekjob.cluster.kube import Json
from deepseekjob.errors import ClientError
from deepseekjob.notices import format_names, report_hint, report_warning

IGNORE_FILE = ".deepseekignore"
MAX_BYTES = 256 * 1024**2
MAX_FILES = 20_000
MODIFICATION_TIME = 946_684_800
"""The year 2000. Building a wheel fails for files from before 1980."""
GENERATED_PATTERNS = (
    ".git",
    ".hg/",
    ".svn/",
    "__pycache__/",
    "*.pyc",
    ".DS_Store",
    ".ipynb_checkpoints/",
    ".mypy_cache/",
    ".pytest_cache/",
    ".ruff_cache/",
)
ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")
GIT_TIMEOUT_SECONDS = 60
MAX_LISTED_CREDENTIALS = 50


@dataclass
class ProjectFiles:
    """The files of a project that are uploaded, and those that are left out.

    All paths are relative to `root` and use slashes.
    """

    root: Path
    data_paths: Collection[str] = ()
    """The files and directories that are left out because datasets provide them."""
    sizes: dict[str, int] = field(default_factory=dict)
    """The size in bytes of each selected file."""
    links: dict[str, str] = field(default_factory=dict)
    """The relative target of each selected symbolic link."""
    empty_directories: list[str] = field(default_factory=list)
    """A script may expect them, for example to write its logs."""
    ignored: list[str] = field(default_factory=list)
    """The files and directories that an ignore file leaves out."""
    credentials: dict[str, str] = field(default_factory=dict)
    """The evidence for each file that is left out as a credential. It is empty if the file's name has decided."""
    outside_links: list[str] = field(default_factory=list)
    """Like `credentials`, these were left out although no ignore file says so."""

    @property
    def names(self) -> list[str]:
        """The selected files and symbolic links."""
        return [*self.sizes, *self.links]

    @property
    def size_bytes(self) -> int:
        return sum(self.sizes.values())

    def read_text(self, name: str) -> str:
        return read_text(self.root / name, is_strict=False)

    def includes(self, path: str) -> bool:
        """Return whether a file, or any file below a directory, is selected."""
        return any(name == path or name.startswith(f"{path}/") for name in self.names)

    def reaches_pods(self, path: str) -> bool:
        """Return whether the pods get a path, from the snapshot or from a dataset."""
        return self.includes(path) or any(map(PurePosixPath(path).is_relative_to, self.data_paths))


@dataclass(frozen=True)
class _Rules:
    directory: Path
    patterns: GitIgnoreSpec
    ignores_case: bool = False

    @classmethod
    def read(cls, file: Path, directory: Path, ignores_case: bool = False) -> "_Rules":
        lines = [line.lower() if ignores_case else line for line in _read_lines(file, report_hint)]
        return cls(directory, GitIgnoreSpec.from_lines(filter(_is_valid_pattern, lines)), ignores_case)

    def ignores(self, path: Path, is_directory: bool) -> bool | None:
        """Return whether the last pattern that matches a path ignores it, or None if no pattern matches."""
        name = _make_readable(path.relative_to(self.directory).as_posix())
        if is_directory:
            name += "/"
        return self.patterns.check_file(name.lower() if self.ignores_case else name).include


def _is_valid_pattern(line: str) -> bool:
    try:
        GitIgnoreSpec.from_lines([line])
    except (ValueError, re.error):  # Git also skips such lines.
        return False
    return True


def select_files(root: Path, data_paths: Collection[str] = ()) -> ProjectFiles:
    """Return the files to upload.

    Raises ClientError if they are too many or too large, and OSError if one cannot be read.
    """
    root = root.resolve()
    selection = ProjectFiles(root, data_paths)
    named = read_named_paths(root)
    for path in _Walker(selection).walk(root, _read_outer_rules(root), is_ignored=False):
        name = path.relative_to(root).as_posix()
        if _make_readable(name) != name:
            raise ClientError(
                f"the file name {_make_readable(name)} is not valid UTF-8;"
                f" rename the file, or match it in {IGNORE_FILE}"
            )
        if _is_directory(path):
            selection.empty_directories.append(name)
        elif name not in named and (evidence := find_credential(path, name)) is not None:
            selection.credentials[name] = evidence
        elif not path.is_symlink():
            selection.sizes[name] = path.stat().st_size
        elif (target := Path(os.path.realpath(path))).is_relative_to(root):
            selection.links[name] = Path(os.path.relpath(target, path.parent)).as_posix()
        else:
            selection.outside_links.append(name)
        if len(selection.sizes) + len(selection.links) > MAX_FILES:
            raise ClientError(_explain_size(selection, has_too_many_files=True))
    if selection.size_bytes > MAX_BYTES:
        raise ClientError(_explain_size(selection, has_too_many_files=False))
    return selection


class _Walker:
    """Applies rules 2 to 6 of this module to a project, and records in `selection.ignored` what they leave out."""

    def __init__(self, selection: ProjectFiles) -> None:
        self._selection = selection
        self._own_rules = _Rules.read(selection.root / IGNORE_FILE, selection.root)
        self._generated = _Rules(selection.root, GitIgnoreSpec.from_lines(GENERATED_PATTERNS))
        self._tracked = _list_tracked(selection.root)

    def walk(self, directory: Path, outer_rules: Sequence[_Rules], is_ignored: bool) -> Iterator[Path]:
        """Yield files and empty directories. An ignored directory is entered only for the files that git tracks."""
        if (directory / ".git").exists():
            outer_rules = [*_read_exclude_lists(directory), *outer_rules]
        ignores_case = any(rules.ignores_case for rules in outer_rules)
        git_rules = [_Rules.read(directory / ".gitignore", directory, ignores_case), *outer_rules]
        paths = sorted(directory.iterdir())
        if not paths and directory != self._selection.root:
            yield directory
        for path in paths:
            name = path.relative_to(self._selection.root).as_posix()
            if name in self._selection.data_paths:
                continue
            is_directory = _is_directory(path)
            is_left_out = self._own_rules.ignores(path, is_directory)
            is_cache = is_unwanted = False
            if is_left_out is None:
                is_cache = self._is_generated(path, is_directory)
                is_unwanted = is_cache or is_ignored or _is_ignored_by_git(path, is_directory, git_rules)
                is_left_out = is_unwanted and path not in self._tracked
            if is_left_out:
                if not is_cache:  # Nobody would miss a cache.
                    self._selection.ignored.append(_make_readable(f"{name}/" if is_directory else name))
            elif is_directory:
                yield from self.walk(path, git_rules, is_unwanted)
            elif path.is_symlink() or path.is_file():
                yield path

    def _is_generated(self, path: Path, is_directory: bool) -> bool:
        is_environment = is_directory and any((path / marker).exists() for marker in ENVIRONMENT_MARKERS)
        return is_environment or bool(self._generated.ignores(path, is_directory))


def _is_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _is_ignored_by_git(path: Path, is_directory: bool, git_rules: Sequence[_Rules]) -> bool:
    for rules in git_rules:
        decision = rules.ignores(path, is_directory)
        if decision is not None:
            return decision
    return False


def resolve_pod_path(path: str) -> str:
    """Return the absolute form of a path in the pods, whose working directory is the unpacked snapshot."""
    return posixpath.normpath(posixpath.join(WORKSPACE_PATH, path))


def read_named_paths(root: Path) -> set[str]:
    """Return the paths that are uploaded even if they look like credentials."""
    return {line[1:].strip("/ ") for line in _read_lines(root / IGNORE_FILE) if line.startswith("!")}


def _read_lines(file: Path, on_note: OnNote = lambda note: None) -> list[str]:
    if not file.is_file():
        return []
    return read_text(file, on_note, is_strict=False).splitlines()


def _read_outer_rules(root: Path) -> list[_Rules]:
    """Return the rules of the enclosing repository, innermost first.

    Rules that ignore the project itself do not apply.
    """
    repository = _find_repository(root)
    if repository is None or repository == root:
        return []
    lists = _read_exclude_lists(repository)
    parents = [directory for directory in root.parents if directory.is_relative_to(repository)]
    rules = [_Rules.read(directory / ".gitignore", directory, lists[0].ignores_case) for directory in parents]
    return [entry for entry in (*rules, *lists) if not entry.ignores(root, True)]


def _read_exclude_lists(repository: Path) -> list[_Rules]:
    """Return the rules that git keeps outside the working tree. Without git, they are read from their usual places."""
    configuration = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")  # noqa: PTH111 - never raises
    files = (
        _ask_git(repository, "rev-parse", "--git-path", "info/exclude") or ".git/info/exclude",
        _ask_git(repository, "config", "--path", "core.excludesFile") or f"{configuration}/git/ignore",
    )
    ignores_case = _ask_git(repository, "config", "--bool", "core.ignoreCase") == "true"
    readable = (repository / file if os.access(repository / file, os.R_OK) else Path(os.devnull) for file in files)
    return [_Rules.read(file, repository, ignores_case) for file in readable]  # Git also skips the others.


def _ask_git(directory: Path, *arguments: str) -> str | None:
    """Return the output of a git command, or None if it fails."""
    command = ["git", "-c", "core.fsmonitor=false", *arguments]
    try:
        result = subprocess.run(command, cwd=directory, capture_output=True, check=True, timeout=GIT_TIMEOUT_SECONDS)
    except (OSError, subprocess.SubprocessError):
        return None
    return os.fsdecode(result.stdout).removesuffix("\n")


def _list_tracked(root: Path) -> set[Path]:
    """Return the files below a directory that git tracks, and the directories that contain them."""
    if _find_repository(root) is None:
        return set()
    listing = _ask_git(root, "ls-files", "-z", "--recurse-submodules")
    if listing is None:
        report_warning(
            "`git ls-files` failed here, so files that match .gitignore are left out even if git tracks them"
        )
        return set()
    tracked = set()
    for name in filter(None, listing.split("\0")):
        path = root / name
        while path != root and path not in tracked:
            tracked.add(path)
            path = path.parent
    return tracked


def _find_repository(root: Path) -> Path | None:
    for directory in (root, *root.parents):
        if (directory / ".git").exists():
            return directory
    return None


def _make_readable(name: str) -> str:
    """Escape the bytes of a file name that are not valid UTF-8."""
    return name.encode(errors="surrogateescape").decode(errors="backslashreplace")


def _explain_size(selection: ProjectFiles, has_too_many_files: bool) -> str:
    sizes = Counter[str]()
    counts = Counter[str]()
    for name, size_bytes in selection.sizes.items():
        top, slash, _ = name.partition("/")
        sizes[top + slash] += size_bytes
        counts[top + slash] += 1
    if has_too_many_files:
        cause = f"the project has more than {MAX_FILES:,} files, which is the limit for an upload"
        largest = counts.most_common(5)
    else:
        cause = (
            f"the project has {format_bytes(selection.size_bytes)}, and the limit for an upload is"
            f" {format_bytes(MAX_BYTES)}"
        )
        largest = sizes.most_common(5)
    rows = [
        f"  {format_bytes(sizes[name]):>10}  {format_count(counts[name], 'file'):>13}  {name}" for name, _ in largest
    ]
    remedy = f"List what the job does not need in {IGNORE_FILE}. Pass data and models with --data PATH."
    return "\n".join([f"{cause}. The largest parts of {selection.root} are:", *rows, remedy])


class _HashingWriter(io.RawIOBase):
    def __init__(self, target: gzip.GzipFile) -> None:
        self.hash = hashlib.sha256()
        self._target = target

    def write(self, data: bytes) -> int:  # type: ignore[override]
        self.hash.update(data)
        return self._target.write(data)


def write_snapshot(selection: ProjectFiles, target: IO[bytes]) -> str:
    """Write the files as a compressed tar archive, and return the digest of the uncompressed archive.

    Raises OSError.
    """
    with gzip.GzipFile("", "wb", compresslevel=3, fileobj=target, mtime=0) as compressed:
        writer = _HashingWriter(compressed)
        with tarfile.open(fileobj=writer, mode="w|", format=tarfile.PAX_FORMAT) as archive:
            for name in sorted([*selection.names, *selection.empty_directories]):
                _add_entry(archive, selection, name)
    return DIGEST_PREFIX + writer.hash.hexdigest()


def _add_entry(archive: tarfile.TarFile, selection: ProjectFiles, name: str) -> None:
    entry = tarfile.TarInfo(name)
    entry.mtime = MODIFICATION_TIME
    if name in selection.links:
        entry.type = tarfile.SYMTYPE
        entry.linkname = selection.links[name]
        archive.addfile(entry)
    elif name in selection.sizes:
        with (selection.root / name).open("rb") as file:
            status = os.fstat(file.fileno())
            entry.size = status.st_size
            entry.mode = 0o755 if status.st_mode & stat.S_IXUSR else 0o644
            archive.addfile(entry, file)
    else:
        entry.type = tarfile.DIRTYPE
        entry.mode = 0o755
        archive.addfile(entry)


def report_local_checkpoints(files: ProjectFiles, spec: Json) -> None:
    """Warn if the checkpoint directory is uploaded with files, such as those of a test on this machine."""
    directory = spec.get("checkpoint", {}).get("directory", "")
    if not directory.startswith(f"{WORKSPACE_PATH}/"):
        return
    prefix = directory.removeprefix(f"{WORKSPACE_PATH}/").rstrip("/") + "/"
    uploaded = [name for name, size_bytes in files.sizes.items() if name.startswith(prefix) and size_bytes > 0]
    if found := [name for name in uploaded if not name.endswith((".py", ".sh", ".md", ".gitignore"))]:
        report_warning(
            f"the checkpoint directory already has {format_names(found)}, so the script may resume from this machine's"
            f" files instead of the job's checkpoint; to leave them out, add the line /{prefix} to {IGNORE_FILE}"
        )


def report_omissions(files: ProjectFiles) -> None:
    """Say which files were left out, and why."""
    if files.ignored:
        report_hint(f"Not uploaded, because they are ignored: {format_names(files.ignored)}")
    if files.credentials:
        # Those that were found by their content come first, because they are a surprise.
        names = [f"{name} ({evidence})" for name, evidence in files.credentials.items() if evidence]
        names += [name for name, evidence in files.credentials.items() if not evidence]
        report_hint(
            f"Not uploaded, because they may hold credentials: {format_names(names, MAX_LISTED_CREDENTIALS)}."
            f" Pass tokens with --secret. To upload such a file, add the line !PATH to {IGNORE_FILE}."
        )
    if files.outside_links:
        report_warning(f"links that lead out of this directory are not uploaded: {format_names(files.outside_links)}")
