"""Installs a project's requirements on top of the packages of the image. See docs/design/scripts.md.

The packages go into a virtual environment that also sees the image's packages. The image is never written to, so it may
have a read-only root, another virtual environment, or no pip. Its console scripts, such as torchrun, are copied with
the new interpreter in their first line, so that they see the new packages too.

pip installs everything, because only pip counts the image's packages as installed. Each kind of file is first reduced
to a list of requirements, in which the image's PyTorch replaces the project's. uv does that for uv.lock. The list has
versions and no download URLs, so it works through any mirror.

The first pod that finishes its installation records the versions in the store. Every other pod installs exactly those:
either it finds the record before it starts, or it finds a different one afterward and installs again.

All functions block.
"""

import hashlib
import importlib.util
import logging
import os
import re
import shlex
import shutil
import signal
import subprocess
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib import metadata
from pathlib import Path

import msgspec

from ciuic_agent.preflight.software import find_rank_python
from ciuic_agent.project.dependencies import find_mismatched_libraries, list_dependencies, list_direct_packages
from ciuic_agent.project.errors import PreparationError
from ciuic_agent.ranks.processes import signal_group
from ciuic_api.decoding import read_text
from ciuic_api.requirements import (
    LOCK_FILE,
    REPLACE_TORCH,
    PythonProject,
    find_uv_calls,
    get_marker,
    is_project,
    normalize_name,
    parse_requirement,
    read_requirements_file,
    split_extras,
)
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_store.redaction import redact
from ciuic_store.repository import CheckpointRepository

logger = logging.getLogger(__name__)

TIMEOUT_SECONDS = 3600.0
"""One run of pip may take this long, because it may compile a package."""
MIN_PYTHON = (3, 9)
MAX_OUTPUT_LINES = 200
UV = "uv>=0.9"
"""This is installed if the project needs uv and the image lacks it. In the agent, it would add 40 MB to every pod."""
TORCH_BUILDS = ("torch", "torchaudio", "torchvision")
"""Each release of these packages works with only one release of PyTorch, so pip selects the one that fits."""
DEFAULT_INDEX = "https://pypi.org/simple"
PIP_DEFAULTS = {"PIP_RETRIES": "3", "PIP_PROGRESS_BAR": "off", "PIP_NO_CACHE_DIR": "1"}
PIP_DESTINATIONS = ("PIP_USER", "PIP_TARGET", "PIP_PREFIX", "PIP_ROOT", "PIP_PYTHON")
"""An image may set these variables, which would install the packages elsewhere."""

_TORCH_PACKAGES = re.compile(
    r"torch|torch-npu|(pytorch-)?triton(-rocm|-xpu)?"
    r"|nvidia-(cublas|cuda|cudnn|cufft|cufile|curand|cusolver|cusparse|cusparselt|nccl|nvjitlink|nvshmem|nvtx)(-.*)?"
)
_ACTIVITY = re.compile(r"\s*(Collecting|Downloading|Building wheel for|Installing collected packages:) ")
_SERVER_ERROR = re.compile(r"(?:HTTP error|too many|returned error:|Could not fetch URL \S+) (5\d\d|408|429)\b")
_BROKEN_TRANSFER = re.compile(
    r"Read timed out|IncompleteRead|Connection reset|Connection aborted|Could not resolve host|Failed to connect to"
    r"|incomplete-download|Max retries exceeded"
)
_SUCCESS = "ciuic: pip has succeeded"

# The agent has already installed the project, so `uv run` only starts its command. Scripts activate .venv after
# `uv sync`.
_UV_WRAPPER = """#!/bin/sh
case "$1 $2" in "sync "* | "venv " | "venv -"* | "venv .venv")
    echo "deepseekjob: uv $1 is skipped, and .venv is the environment with the job's packages" >&2
    [ -e .venv ] || ln -sn {venv} .venv 2>/dev/null
    exit 0
esac
export UV_NO_SYNC=1 UV_PROJECT_ENVIRONMENT={venv} UV_PYTHON={venv}/bin/python UV_CACHE_DIR={venv}/uv-cache
exec {uv} "$@"
"""

# These programs run in the image's interpreter. They first remove the project's modules from the search path.
_CREATE_ENVIRONMENT = """
import sys
sys.path = [entry for entry in sys.path if entry]
import json, platform, site, venv
venv.create(sys.argv[1], symlinks=True)
sites = [*site.getsitepackages(), site.getusersitepackages()]
print("\\n" + json.dumps({
    "version": sys.version_info[:2],
    "machine": platform.machine(),
    "site_dirs": [entry for entry in sys.path if entry in sites],
    "path": sys.path,
}))
"""
# Only pip is loaded from the agent's packages. It reports its own success, because the agent reaps all children
# centrally. pip treats an index that fails like one that lacks the package, and says what happened only at the debug
# level.
_RUN_PIP = f"""
import sys
sys.path = [entry for entry in sys.path if entry]
sys.path.insert(0, sys.argv[1])
import pip
del sys.path[0]
from pip._internal.cli.main import main
import logging
handler, collector = logging.StreamHandler(sys.stdout), logging.getLogger("pip._internal.index.collector")
handler.addFilter(lambda record: str(record.msg).startswith("Could not fetch URL"))
collector.addHandler(handler)
collector.setLevel(logging.DEBUG)
if main(sys.argv[2:]) == 0:
    print("\\n{_SUCCESS}")
"""


class Image(msgspec.Struct, frozen=True):
    """The Python installation of the job's image."""

    version: tuple[int, int]
    machine: str
    site_dirs: list[str]
    path: list[str]


class _DirectUrl(msgspec.Struct):
    """The origin of a package that does not come from an index, as specified in PEP 610."""

    url: str
    vcs_info: dict[str, str] | None = None
    subdirectory: str | None = None


class Installer:
    """Creates the virtual environment of one pod."""

    def __init__(
        self,
        config: AgentConfig,
        environ: Mapping[str, str],
        directory: Path,
        repository: CheckpointRepository,
        on_activity: Callable[[str], None],
    ) -> None:
        """`environ` is the container's environment. `on_activity` receives the lines that say what pip is doing."""
        assert config.code_digest is not None and config.requirements is not None and config.working_directory
        self._config = config
        self._digest = config.code_digest
        self._name, self._extras = split_extras(config.requirements)
        self._root = Path(config.working_directory)
        self._directory = directory
        self._temporary_dir = directory.with_name("tmp")
        self._repository = repository
        self._on_activity = on_activity
        self._environ = PIP_DEFAULTS | {name: value for name, value in environ.items() if name not in PIP_DESTINATIONS}
        self._environ |= {"TMPDIR": str(self._temporary_dir), "PYTHONUNBUFFERED": "1"}

    def install(self) -> None:
        """Create a new environment and install the requirements, in the versions that the job's first pod has recorded.

        The image's PyTorch packages are `protected`: pip must keep their versions. Raises PreparationError, StoreError
        or OSError.
        """
        text = self._read_requirements()
        image = self._create_environment()
        protected = {} if REPLACE_TORCH in text else list_torch_packages(image.path)
        identity = repr((image.version, image.machine, sorted(protected.items()), self._config.requirements))
        image_hash = hashlib.sha256(identity.encode()).hexdigest()[:12]
        recorded = self._repository.code.read_requirements(self._digest, image_hash)
        if recorded is None:  # This pod may be the first.
            self._install_requested(image, protected, ())
            recorded = self._repository.code.record_requirements(self._digest, image_hash, self._freeze(image))
            if recorded != self._freeze(image):
                logger.info("another pod has resolved other versions first, so this pod installs those")
                self._install_recorded(self._create_environment(), protected, recorded)
        else:
            logger.info("installing the versions that are recorded in the store")
            self._install_recorded(image, protected, recorded)
        shutil.rmtree(self._temporary_dir, ignore_errors=True)

    def _read_requirements(self) -> str:
        path = self._root / self._name
        if not path.is_file():
            raise PreparationError(
                f"The file {self._name}, which code.requirements names, is not in the uploaded code.",
                "Check its path, and that .gitignore does not exclude it.",
            )
        return read_text(path, is_strict=False)

    def _install_recorded(self, image: Image, protected: Mapping[str, str], recorded: str) -> None:
        lines = [line for line in recorded.splitlines() if line and not line.startswith("#")]
        # A commit cannot be a constraint, because pip takes it for a conflict with the branch that was requested.
        versions = [line for line in lines if " @ " not in line]
        commits = [line for line in lines if " @ " in line]
        try:
            self._install_requested(image, protected, versions)
            installed = self._freeze(image).splitlines()
            if moved := [line for line in commits if line not in installed]:
                self._run_pip(["--no-deps", "--force-reinstall", "--", *moved], {}, ())
        except PreparationError as error:
            remedy = "The same versions were installed before, so the pod keeps trying. Check the package index."
            raise PreparationError(error.cause, remedy, is_permanent=False) from error

    def _install_requested(self, image: Image, protected: Mapping[str, str], versions: Sequence[str]) -> None:
        if find_uv_calls(self._root, self._config.command):
            self._provide_uv()
        if is_project(self._name):
            self._install_project(image, protected, versions)
        else:
            lines = read_requirements_file(self._root / self._name)
            self._install_beside_torch(lines, protected, versions)
            self._hide_mismatched(image, [*lines, *list_direct_packages(str(self._get_site_dir(image)))])

    def _install_beside_torch(self, lines: list[str], protected: Mapping[str, str], versions: Sequence[str]) -> None:
        if protected:
            logger.info("keeping the image's torch %s, whichever version %s asks for", protected["torch"], self._name)
            lines = [line for line in lines if parse_requirement(line)[0] not in protected]
            for index, line in enumerate(lines):
                if (name := parse_requirement(line)[0]) in TORCH_BUILDS:
                    lines[index] = f"{name} {get_marker(line)}"
        self._install_lines(lines, [], protected, versions)

    def _hide_mismatched(self, image: Image, lines: Sequence[str]) -> None:
        if hidden := find_mismatched_libraries(lines, str(self._get_site_dir(image)), image.site_dirs):
            logger.info("hiding the image's %s, which may not work with the project's versions", ", ".join(hidden))
            self._expose_image(image, hidden)

    # --- Python projects ---

    def _install_project(self, image: Image, protected: Mapping[str, str], versions: Sequence[str]) -> None:
        directory = (self._root / self._name).parent
        site_dir = self._get_site_dir(image)
        try:
            project = PythonProject.read(directory)
        except ValueError as error:
            raise PreparationError(f"{self._name} is not valid: {error}.", "Correct the file.") from error
        if (directory / LOCK_FILE).is_file():
            pinned, lines = self._install_locked(project, site_dir, protected)
        else:
            pinned = []
            built = None
            if project.is_package:
                self._install_local(["--editable", str(directory)])
                built = next(iter(metadata.distributions(path=[str(site_dir)])))
            lines = list_dependencies(project, built, self._extras)
        self._install_beside_torch(lines, protected, versions)
        self._hide_mismatched(image, [*pinned, *lines])
        _add_sources_to_path(project, directory, site_dir)

    def _export_lock(self, project: PythonProject, *, keeps_torch: bool) -> list[str]:
        """Return the lines of a requirements file with the versions in uv.lock."""
        exported = self._temporary_dir / "locked.txt"
        command = [str(self._provide_uv()), "export", "--quiet", "--frozen", "--no-hashes", "--no-annotate"]
        command += ["--no-header", "--no-default-groups", f"--project={project.directory}", f"--output-file={exported}"]
        if keeps_torch:
            command.append("--prune=torch")
        for name in self._extras:
            if name in project.groups and name not in project.extras:
                command.append(f"--group={name}")
            else:
                command.append(f"--extra={name}")
        output = self._run(command, self._environ, lambda line: logger.info("uv: %s", line))
        if not exported.exists():
            cause = f"uv cannot read {LOCK_FILE}: {redact(' '.join(output[-5:])).rstrip('.') or 'it was killed'}."
            raise PreparationError(cause, "Check the extras, and run `uv lock`.", is_permanent=bool(output))
        return exported.read_text().splitlines()

    def _install_locked(
        self, project: PythonProject, site_dir: Path, protected: Mapping[str, str]
    ) -> tuple[list[str], list[str]]:
        """Install the versions in the lock. Return them, and the requirements that pip must still fit to PyTorch."""
        pinned = []
        unresolved = []
        for line in self._export_lock(project, keeps_torch=bool(protected)):
            name = parse_requirement(line)[0]
            if name in TORCH_BUILDS or name in protected:
                unresolved.append(re.sub(r"(==[\w.]+)\+[\w.]+", r"\1", line))  # Only PyTorch's index has 2.9.1+cpu.
            elif name:
                pinned.append(line)
            elif line:  # uv writes the paths relative to the project.
                option = "--editable" if line.startswith("-e ") else "--"
                path = line.removeprefix("-e ").partition(" ;")[0]
                self._install_local([option, str(project.directory / path)])
        self._install_lines(pinned, ["--no-deps"], {}, ())
        # A package that was compiled for the lock's PyTorch must cause a conflict now, and not a crash in a rank.
        for package in metadata.distributions(path=[str(site_dir)]):
            is_bound = any(re.fullmatch(r"torch ?\(?==[^;]*", line) for line in package.requires or ())
            if is_bound and package.read_text("direct_url.json") is None:
                unresolved.append(f"{package.name}=={package.version}")
        return pinned, unresolved

    def _install_local(self, arguments: Sequence[str]) -> None:
        # The snapshot has no .git, from which many projects take their version.
        self._run_pip(["--no-deps", *arguments], {}, (), defaults={"SETUPTOOLS_SCM_PRETEND_VERSION": "0.0.0"})

    def _install_lines(
        self, lines: Sequence[str], options: Sequence[str], protected: Mapping[str, str], versions: Sequence[str]
    ) -> None:
        if lines:
            file = self._temporary_dir / "requirements.txt"
            file.write_text("\n".join(lines))
            self._run_pip([*options, "--requirement", str(file)], protected, versions)

    def _provide_uv(self) -> Path:
        """Put a `uv` on the ranks' PATH that uses this environment as it is, and return its path."""
        wrapper = self._directory / "bin/uv"
        if not wrapper.exists():
            program = shutil.which("uv", path=self._environ.get("PATH", os.defpath))
            if program is None:
                self._run_pip(["--target", str(self._directory / "uv"), UV], {}, ())
                program = str(self._directory / "uv/bin/uv")
            wrapper.write_text(_UV_WRAPPER.format(venv=shlex.quote(str(self._directory)), uv=shlex.quote(program)))
            wrapper.chmod(0o755)
        return wrapper

    # --- The virtual environment ---

    def _get_site_dir(self, image: Image) -> Path:
        return self._directory / "lib/python{}.{}/site-packages".format(*image.version)

    def _create_environment(self) -> Image:
        for directory in (self._directory, self._temporary_dir):
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
        python = find_rank_python(self._config, self._environ)
        remedy = "Use an image with Python {}.{} or later on its PATH, or put the packages in the image.".format(
            *MIN_PYTHON
        )
        if python is None:
            raise PreparationError(f"The image has no Python, so {self._name} cannot be installed.", remedy)
        output = self._run([python, "-c", _CREATE_ENVIRONMENT, str(self._directory)], self._environ, lambda line: None)
        last_line = output[-1] if output else "it was killed"
        try:
            image = msgspec.json.decode(last_line, type=Image)
        except msgspec.DecodeError:
            cause = f"{python} cannot create a virtual environment: {redact(last_line)}."
            raise PreparationError(cause, remedy, is_permanent=bool(output)) from None
        if image.version < MIN_PYTHON:
            raise PreparationError("The image has Python {}.{}, which is too old.".format(*image.version), remedy)
        self._expose_image(image, ())
        (self._directory / "site-packages").symlink_to(self._get_site_dir(image))  # This path has no version.
        copy_console_scripts(Path(python), self._environ.get("PATH", os.defpath), self._directory / "bin")
        return image

    def _expose_image(self, image: Image, hidden: Sequence[str]) -> None:
        """Let the environment see the image's packages. To hide some, it gets a directory with links to all others."""
        lines = []
        for index, site_dir in enumerate(image.site_dirs):
            directory = Path(site_dir)
            if hidden:
                directory = self._directory / f"image-{index}/site-packages"
                directory.mkdir(parents=True)
                for path in Path(site_dir).glob("*"):
                    if normalize_name(path.name.partition("-")[0]) not in hidden:
                        (directory / path.name).symlink_to(path)
            lines.append(f"import site; site.addsitedir({str(directory)!a})\n")
        # The files are read in alphabetical order, and editable requirements must come before the image's packages.
        (self._get_site_dir(image) / "zzz-image.pth").write_text("".join(lines))

    def _freeze(self, image: Image) -> str:
        """Return the packages of the virtual environment in the format of a requirements file."""
        lines = sorted(map(_describe_package, metadata.distributions(path=[str(self._get_site_dir(image))])))
        header = "# These packages were installed on top of an image with Python {}.{}.".format(*image.version)
        return "".join(f"{line}\n" for line in (header, *lines))

    # --- pip ---

    def _run_pip(
        self,
        arguments: Sequence[str],
        protected: Mapping[str, str],
        versions: Sequence[str],
        defaults: Mapping[str, str] | None = None,
    ) -> None:
        constraints = self._temporary_dir / "constraints.txt"
        pins = [f"{name}=={version}" for name, version in protected.items()]
        constraints.write_text("".join(f"{line}\n" for line in (*pins, *versions)))
        programs = self._directory / "bin"
        command = [str(programs / "python"), "-c", _RUN_PIP, _find_bundled_pip(), "install", "--no-input", "--no-user"]
        command += ["--disable-pip-version-check", "--constraint", str(constraints), *arguments]
        environ = self._environ | {"PATH": f"{programs}{os.pathsep}{self._environ.get('PATH', os.defpath)}"}
        output = self._run(command, {**(defaults or {}), **environ}, self._log_pip_line)
        if _SUCCESS not in output:
            raise explain_pip_failure(output, self._name, protected, self._environ)

    def _log_pip_line(self, line: str) -> None:
        if line != _SUCCESS and not line.startswith("Requirement already satisfied") and "404 Client Error" not in line:
            logger.info("pip: %s", line)
        if _ACTIVITY.match(line):
            self._on_activity(line.strip().partition(" (from ")[0])

    def _run(self, command: Sequence[str], environ: Mapping[str, str], on_line: Callable[[str], None]) -> list[str]:
        """Run a program in the project's directory, and return the last lines of its output."""
        process = subprocess.Popen(
            command,
            env=environ,
            cwd=self._root,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        process.returncode = 0  # The agent reaps all children centrally.
        assert process.stdout is not None
        timed_out = threading.Event()

        def kill() -> None:
            timed_out.set()
            signal_group(process.pid, signal.SIGKILL)

        timer = threading.Timer(TIMEOUT_SECONDS, kill)
        timer.start()
        lines = deque[str](maxlen=MAX_OUTPUT_LINES)
        try:
            with process.stdout:
                for raw in process.stdout:
                    if line := raw.decode(errors="replace").rstrip():
                        lines.append(line)
                        on_line(redact(line))
        finally:
            timer.cancel()
        if timed_out.is_set():
            cause = f"The installation of {self._name} did not finish within {TIMEOUT_SECONDS / 60:.0f} minutes."
            raise PreparationError(cause, "Put packages that must be compiled in the image.")
        return list(lines)


def _add_sources_to_path(project: PythonProject, directory: Path, site_dir: Path) -> None:
    """Let the environment import the project's own modules from its directory."""
    has_src_layout = (directory / "src").is_dir() and not (directory / "src/__init__.py").exists()
    sources = directory / "src" if has_src_layout else directory
    # A package comes before the image's copy of it, which the import hook of an editable installation would not.
    # Other projects come last, so that a directory such as datasets/ hides nothing.
    name = "project.pth" if project.is_package else "zzz-project.pth"
    (site_dir / name).write_text(f"import sys; sys.path.append({str(sources)!a})\n")


def _find_bundled_pip() -> str:
    """Return the directory or ZIP file that contains the agent's copy of pip."""
    spec = importlib.util.find_spec("pip")
    if spec is None or spec.origin is None:
        raise PreparationError("The agent has no copy of pip.", "Rebuild the agent image.")
    return str(Path(spec.origin).parent.parent)


def list_torch_packages(path: list[str]) -> dict[str, str]:
    """Return the versions of PyTorch and its accelerator libraries on a search path, or nothing if it has no
    PyTorch."""
    versions: dict[str, str] = {}
    for entry in path:
        # Reading the metadata of all packages would take a second in a large image.
        for directory in Path(entry).glob("*.*-info"):
            name = directory.stem.partition("-")[0].replace("_", "-").lower()
            if _TORCH_PACKAGES.fullmatch(name) and (version := metadata.Distribution.at(directory).version):
                versions.setdefault(name, version)
    return versions if "torch" in versions else {}


def _describe_package(package: metadata.Distribution) -> str:
    name = normalize_name(package.name or "")
    text = package.read_text("direct_url.json")
    if text is None:
        return f"{name}=={package.version}"
    origin = msgspec.json.decode(text, type=_DirectUrl)
    if origin.vcs_info is None:  # The project's own packages are pinned with its code.
        return f"# {name} is installed from {redact(origin.url)}"
    line = f"{name} @ {origin.vcs_info['vcs']}+{origin.url}@{origin.vcs_info['commit_id']}"
    if origin.subdirectory:
        line += f"#subdirectory={origin.subdirectory}"
    return line


def _identify_installation(python: Path) -> Path:
    """Return a path that is the same for all names of an interpreter.

    A virtual environment only links to its binary.
    """
    configuration = python.parent.parent / "pyvenv.cfg"
    if configuration.exists():
        return configuration.resolve()
    return python.resolve()


def _parse_interpreter(script: Path, head: bytes) -> tuple[Path, bytes] | None:
    """Return the Python that the first bytes of a script name and its options, or None for other programs."""
    if direct := re.match(rb"#![ \t]*(/\S*/python[\d.]*)( .*)?\s*\n", head):
        return Path(os.fsdecode(direct[1])), direct[2] or b""
    # pip, uv and conda start Python through a shell if its path does not fit a shebang, or must be relocatable.
    wrapped = re.match(rb"""#!/bin/sh\n'''exec' (.*python[\d.]*['"]?)( .*)? "\$0" """, head)
    if wrapped is None:
        return None
    python = Path(os.fsdecode(wrapped[1].translate(None, b"'\"")))
    if not python.is_absolute():  # The shell computes the script's own directory.
        python = script.resolve().with_name(python.name)
    return python, wrapped[2] or b""


def copy_console_scripts(python: Path, search_path: str, destination: Path) -> None:
    """Copy the scripts on a PATH that run in the installation of `python`, and make them use the one in
    `destination`."""
    seen = {path.name for path in destination.iterdir()}
    installation = _identify_installation(python)
    for directory in dict.fromkeys(filter(os.path.isabs, search_path.split(os.pathsep))):
        for path in Path(directory).glob("*"):
            if path.name in seen or not os.path.isfile(path):  # noqa: PTH113 - Path raises PermissionError
                continue
            seen.add(path.name)
            with suppress(OSError), path.open("rb") as file:
                head = file.read(4096)
                interpreter = _parse_interpreter(path, head)
                if interpreter is None or _identify_installation(interpreter[0]) != installation:
                    continue
                first_line = b"#!%s%s\n" % (bytes(destination / "python"), interpreter[1])
                (destination / path.name).write_bytes(first_line + head.partition(b"\n")[2] + file.read())
                (destination / path.name).chmod(0o755)


def _describe_outage(text: str, index: str, name: str) -> str | None:
    """Return the sentence for an error of a server or the network in pip's output, or None if there is none."""
    if status := _SERVER_ERROR.search(text):
        return f"The package index {index} or one of its download servers answered with HTTP {status[1]}."
    # pip repeats a request itself, and its warnings about that are no cause if a later step has failed.
    if broken := _BROKEN_TRANSFER.search(re.sub(r"(?m)^\s*WARNING: .*", "", text)):
        return f"A download for {name} was interrupted ({broken[0]})."
    # Another pip process installs build dependencies, and it does not say why an index has listed nothing.
    unlisted = re.search(
        r"(?m)^\s+ERROR: Could not find a version .* requirement (\S+).* \(from versions: none\)", text
    )
    if unlisted and "Looking in links" not in text:
        return f"The package index {index} listed no version of {unlisted[1]}, which is needed to build a package."
    return None


def explain_pip_failure(
    output: Sequence[str], name: str, protected: Mapping[str, str], environ: Mapping[str, str]
) -> PreparationError:
    """Find the cause of a failed installation in the last lines of pip's output."""
    text = redact("\n".join(output))
    listed = re.search(r"(?m)^Looking in indexes: (.+)", text)
    index = listed[1] if listed else redact(environ.get("PIP_INDEX_URL", DEFAULT_INDEX))
    if "No space left on device" in text:
        return PreparationError(f"The pod's disk is too small for {name}.", "Put large packages in the image.")
    if "Cannot find command 'git'" in text:
        return PreparationError(
            f"{name} has a git requirement, but the image has no git.",
            "Use an image with git, such as the default one, or require an archive, as in"
            " `NAME @ https://github.com/OWNER/NAME/archive/COMMIT.zip`.",
        )
    if python := re.search(r"requires a different Python: (.+)", text):
        remedy = "Choose an image with that Python, or loosen requires-python."
        return PreparationError(f"{name} needs another Python than the image's: {python[1]}.", remedy)
    constrained = re.findall(r"The user requested \(constraint\) ([\w.-]+)", text)
    if package := next((item for item in constrained if item in protected), None):
        wanted = re.search(rf"(?mi)^\s+((?:The user requested|\S+ \S+ depends on) {re.escape(package)}\b.*)", text)
        cause = f"{name} needs another {package} than the image's {protected[package]}"
        if wanted:
            cause += f" ({wanted[1].replace('The user requested', 'it asks for')})"
        return PreparationError(
            f"{cause}.",
            f"Loosen that requirement or choose another image. To replace the image's PyTorch, add the line"
            f" `{REPLACE_TORCH}` to {name}.",
        )
    missing = re.search(r"No matching distribution found for (.+)", text)
    if missing and "CERTIFICATE_VERIFY_FAILED" in text:
        return PreparationError(
            f"The pod does not trust the certificate of the package index {index}.",
            "If the index or a proxy has a private CA, put its certificate into the project as ca.crt, and give the"
            " job the environment variable PIP_CERT=/workspace/ca.crt.",
            is_permanent=False,
        )
    broken = re.findall(r"after connection broken by '(\w+)", text)
    if broken and (missing or "Impossible" in text):
        return PreparationError(
            f"The package index {index} cannot be reached from the pod ({broken[-1]}).",
            "The pod keeps trying. If this lasts, set packageIndex.url to a mirror that the cluster can reach, in the"
            " job or in its class."
            f" Without a mirror, run `pip download -d wheels -r {name}` for the image's Python and platform, and"
            " give the job the environment variables PIP_NO_INDEX=1 and PIP_FIND_LINKS=wheels.",
            is_permanent=False,
        )
    if outage := _describe_outage(text, index, name):
        remedy = "The pod keeps trying. If this lasts, ask the administrator of that server."
        return PreparationError(outage, remedy, is_permanent=False)
    if re.search(r"\b401 Error|HTTP error 40[13]|\b40[13] Client Error", text):
        return PreparationError(
            f"The package index {index} refused the credentials.", "Check the Secret in packageIndex.secretName."
        )
    ignored = re.search(r"The repository located at (\S+) is not a trusted or secure host", text)
    if ignored and missing:
        return PreparationError(
            f"pip ignored the index on {ignored[1]} because it does not use HTTPS, and did not find {missing[1]}.",
            f"Use an https:// URL, or add {ignored[1]} to packageIndex.trustedHosts in the job or in the namespace's"
            " defaults.",
        )
    if missing:
        return PreparationError(
            f"The package {missing[1]} was not found in the index {index}.",
            f"Correct its name or version in {name}. If the index needs credentials, set packageIndex.secretName.",
        )
    if conflict := re.search(r"(?m)^The conflict is caused by:\n((?:\s+.+\n?)+)", text):
        details = "; ".join(line.strip() for line in conflict[1].splitlines())
        return PreparationError(f"The versions in {name} conflict: {details}.", f"Loosen them in {name}.")
    errors = re.findall(r"(?m)^(?:ERROR: |\u00d7 |(?=[\w.]+Error: ))(.+)", text)
    if not errors:
        return PreparationError(
            f"pip ended without an error message while it installed {name}.",
            "Check the pod's log, and whether the pod has enough memory.",
        )
    return PreparationError(
        f"{name} cannot be installed: {errors[-1].rstrip('.')}.", "Read pip's output in the pod's log."
    )
