"""The runs of `deepseekjob run`, behind the interface of a cluster, so that every view works on them.

    deepseekjob-runs/
      state/NAME/    the job with its status, its records, its log and the key that signs its paths
      places         the paths that this directory has had, by which a copy finds its original
      local/NAME/    the default store of the built-in trainer, with its checkpoints and its export

The runner holds the lock of its state directory, and is the only writer of the job. Other commands leave their requests
in a separate file. The views see one pod, whose log continues across all agents of the run.
"""

import importlib.util
import json
import os
import platform
import shutil
import sys
import time
import uuid
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from ciuic_api import PLURAL, names
from ciuic_api.installation import INSTALL_TRAINER
from ciuic_api.reasons import Reason
from ciuic_api.records import RECORD_PLURAL
from ciuic_api.spec.job_class import JobClass
from ciuic_api.spec.pod.merge import merge_template
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.training.environment import LIBRARY_VARIABLES
from ciuic_api.wire.agent_config import CACHE_ENV
from deepseekjob.errors import ClientError, NotFoundError
from deepseekjob.notices import report_hint

from .job_summary import read_status
from .kube import Cluster, Json
from .liveness import LEASE_PATH
from .location import RunLocation
from .recorded_job import RecordedJob, describe_place, move_job

ROOT_ENV = "DEEPSEEKJOB_RUNS"
NAMESPACE = "local"
NODE = "localhost"
POLL_SECONDS = 0.1


def require_linux() -> None:
    if platform.system() != "Linux":
        raise ClientError(f"a local run needs Linux, but this is {platform.system()}; use a Linux machine or WSL2")


PREPARING = "Preparing"
_PREPARING_REASONS = (
    Reason.CREATING_PODS,
    Reason.WAITING_FOR_PODS,
    Reason.WAITING_FOR_AGENTS,
    Reason.PREPARING_PODS,
    Reason.RUNNING_PREFLIGHT,
)


def has_trainer() -> bool:
    return importlib.util.find_spec("deepspeed") is not None


def require_trainer() -> None:
    """Raise ClientError unless the packages of the built-in trainer are installed."""
    if not has_trainer():
        raise ClientError(f"the built-in trainer is not installed in {sys.prefix}; run `{INSTALL_TRAINER}`")


def find_root() -> Path:
    """Return the directory of the local runs. It is not in the home directory, which is small on rented machines."""
    return Path(os.environ.get(ROOT_ENV) or "deepseekjob-runs").expanduser().absolute()


@dataclass(frozen=True)
class RunDirectory:
    """The state of one local run."""

    path: Path

    @property
    def log(self) -> Path:
        return self.path / "log"

    @property
    def rotated_log(self) -> Path:
        return self.path / "log.1"

    def read(self, name: str) -> Json:
        """Return a document, which is empty if it does not exist. Raises ClientError."""
        try:
            return dict(json.loads((self.path / f"{name}.json").read_bytes()))
        except FileNotFoundError:
            return {}
        except ValueError as error:
            raise ClientError(f"{name}.json is damaged ({error}); move {self.path} away") from error

    def read_job(self) -> RecordedJob | None:
        """Return the job, which follows a moved or copied project to the current directory. Raises ClientError."""
        job = self.read("job")
        if not job:
            return None
        place = describe_place(self.path.parents[1])
        old = job.get("place", place)
        if old["root"] != place["root"]:
            original = RunDirectory(Path(old["root"], "state", self.path.name))
            return move_job(job, place, is_copy=self._is_copy_of(original))
        # With DEEPSEEKJOB_RUNS, a project can move without its runs. A link may be left in its place.
        if not os.access(old["project"], os.F_OK) or os.path.realpath(old["project"]) == place["project"]:
            return move_job(job | {"place": old}, place, is_copy=False)
        return RecordedJob(job, job)

    def _is_copy_of(self, original: "RunDirectory") -> bool:
        try:
            return not original.path.samefile(self.path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        except OSError:  # It may be another user's.
            return True

    def write(self, name: str, document: Json) -> None:
        """Replace a document, so that a power failure leaves the old or the new one. Raises OSError."""
        partial = self.path / f"{name}.partial"
        with partial.open("w") as file:
            file.write(json.dumps(document))
            file.flush()
            os.fsync(file.fileno())
        partial.replace(self.path / f"{name}.json")

    def try_lock(self, *, shared: bool = False) -> int | None:
        """Return a file descriptor that holds the run's lock, or None if another process holds it."""
        import fcntl  # Windows lacks it.

        descriptor = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            return None
        return descriptor

    def is_running(self) -> bool:
        descriptor = self.try_lock(shared=True)
        if descriptor is not None:
            os.close(descriptor)
        return descriptor is None


class Machine(Cluster):
    """Answers the requests of the views from the directory of the local runs."""

    is_local = True

    def __init__(self, root: Path) -> None:
        super().__init__(None, NAMESPACE, names.LOCAL_OPTION)
        self.root = root

    def create_run(self, name: str) -> RunDirectory:
        """Create the state directory of a run, unless it exists. Only its owner can read it."""
        if not self.root.exists():
            self.root.mkdir(parents=True, exist_ok=True)
            (self.root / ".gitignore").write_text("*\n")  # This also keeps it out of the uploads of `run`.
        run = self.get_run(name)
        run.path.mkdir(0o700, parents=True, exist_ok=True)
        if self.root.resolve() not in self._list_places():
            with (self.root / "places").open("ab") as file:
                file.write(bytes(self.root.resolve()) + b"\n")
        return run

    def add_trainer_variables(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the environment of a run, a preview, an export or a chat. All of them share the user's model
        caches."""
        variables = {CACHE_ENV: str(self.root / ".cache"), **LIBRARY_VARIABLES}
        home = environ.get("HOME", "")
        if os.access(home, os.W_OK):  # Without these variables, the trainer prefers the job's cache.
            caches = environ.get("XDG_CACHE_HOME") or f"{home}/.cache"
            variables |= {"HF_HOME": f"{caches}/huggingface", "MODELSCOPE_CACHE": f"{home}/.cache/modelscope"}
        return {**variables, **environ}

    def _list_places(self) -> list[Path]:
        with suppress(FileNotFoundError):
            return [Path(os.fsdecode(line)) for line in (self.root / "places").read_bytes().splitlines()]
        return []

    def find_original(self, name: str, location: RunLocation) -> Path | None:
        """Return the directory that this one was copied from, if its run `name` uses this place in a store."""
        for root in self._list_places():
            with suppress(OSError, ClientError):
                job = Machine(root).get_run(name).read("job")
                used = RunLocation.from_job(job) if job else None
                if used is not None and used.uri == location.uri and not root.samefile(self.root):
                    return root
        return None

    def get_run(self, name: str) -> RunDirectory:
        if not names.OBJECT_NAME.fullmatch(name):
            raise NotFoundError(f"{name!r} is not the name of a run; `deepseekjob list` lists the runs")
        return RunDirectory(self.root / "state" / name)

    def read_cluster_uid(self) -> str:
        """Return the ID by which the claims in a store name this directory."""
        with (self.root / "id").open("a+") as file:
            if not file.tell():  # If two runs do this at once, both use the first line.
                file.write(f"{uuid.uuid4()}\n")
            file.seek(0)
            return file.readline().strip()

    def with_namespace(self, namespace: str) -> Cluster:
        return self

    def lacks_namespace(self) -> bool:
        return False

    def find_class(self, requested: str | None = None) -> JobClass:
        return JobClass(NAMESPACE, {"checkpoint": {"path": str(self.root)}})

    def get_job(self, name: str) -> Json:
        run = self.get_run(name)
        recorded = run.read_job()
        if recorded is None:
            raise NotFoundError(
                f"there is no run {name} in {self.root}; `deepseekjob list` lists the runs. For one that was started in"
                f" another directory, change to that directory or set {ROOT_ENV}"
            )
        job = merge_template(recorded.body, run.read("requests"))
        status = read_status(job).model_copy(update={"next_incarnation": 1})
        if status.state not in TERMINAL and not run.is_running():  # A killed runner could not record this.
            job["spec"].setdefault("runPolicy", {})["suspend"] = True
            stopped = {"state": State.SUSPENDED, "reason": str(Reason.SUSPENDED), "ready_pods": 0}
            status = status.model_copy(update=stopped | dict.fromkeys(("problem", "wait", "eta_seconds")))
        return job | {"status": _localize_status(status, name)}

    def list_objects(self, path: str, selector: str = "") -> list[Json]:
        objects = [self.get_job(file.parent.name) for file in sorted(self.root.glob("state/*/job.json"))]
        if path.endswith("/pods"):
            objects = [self._describe_pod(job) for job in objects]
        elif not path.endswith(f"/{PLURAL}"):
            self._call()
        for term in filter(None, selector.split(",")):
            key, _, value = term.replace("==", "=").partition("=")
            if not value or key.endswith("!"):
                raise ClientError(f"--selector is {selector!r}; for local runs, write KEY=VALUE")
            objects = [body for body in objects if body["metadata"]["labels"].get(key) == value]
        return objects

    def list_pods(self, job: Json) -> list[Json]:
        return [self._describe_pod(job)]

    def _describe_pod(self, job: Json) -> Json:
        metadata = job["metadata"]
        labels = {
            names.LABEL_JOB: metadata["name"],
            names.LABEL_JOB_UID: metadata["uid"],
            names.LABEL_SLOT: "0",
            names.LABEL_INCARNATION: "0",
        }
        is_running = self.get_run(metadata["name"]).is_running()
        state = {"running": {}} if is_running else {"terminated": {"reason": "Exited"}}
        status = {
            "phase": "Running" if is_running else "Succeeded",
            "containerStatuses": [{"name": names.CONTAINER, "state": state}],
        }
        return {"metadata": metadata | {"labels": labels}, "spec": {"nodeName": NODE}, "status": status}

    def get_object(self, path: str, query: dict[str, str] | None = None) -> Json:
        if path == LEASE_PATH:
            return {"metadata": {"annotations": {names.ANNOTATION_CLUSTER: self.read_cluster_uid()}}}
        name = path.partition(f"/{RECORD_PLURAL}/")[2]
        for file in self.root.glob(f"state/*/{name}.json"):
            return RunDirectory(file.parent).read(name)
        raise NotFoundError(f"{self.root} has no {path}")

    def log_lines(
        self, pod: str, follow: bool = False, previous: bool = False, tail: int | None = None, timestamps: bool = False
    ) -> Iterator[str]:
        lines = _read_log(self.get_run(pod), follow)
        for line in lines if tail is None else deque(lines, tail):
            text = line.decode(errors="replace").removesuffix("\n")
            yield text if timestamps else text.partition(" ")[2]

    def delete_job(self, name: str, uid: str | None = None) -> None:
        run = self.get_run(name)
        descriptor = run.try_lock()
        if descriptor is None:
            raise ClientError(f"run {name} is still running; stop it first with `deepseekjob stop {name}`")
        shutil.rmtree(run.path)
        os.close(descriptor)

    def suspend(self, job: Json, suspended: bool) -> None:
        if not suspended:
            raise ClientError(
                f"a stopped run has no process that could resume it; {_describe_repeat(job['metadata']['name'])}"
            )
        super().suspend(job, suspended)

    def _patch_job(self, job: Json, body: Json) -> None:
        run = self.get_run(job["metadata"]["name"])
        run.write("requests", merge_template(run.read("requests"), body))
        if not run.is_running():
            report_hint(f"The run is stopped. This takes effect when you {_describe_repeat(run.path.name)}.")

    def _call(self, *_arguments: Any, **_options: Any) -> NoReturn:
        raise ClientError("this command needs a Kubernetes cluster, and does not work on local runs")

    _start_command = _call


def _localize_status(status: JobStatus, name: str) -> Json:
    """Return a status without the pod that stands for the agent's process, and with the commands of a local run."""
    updates: Json = {}
    if Reason.parse(status.reason) in _PREPARING_REASONS:
        message = "The run is checking this machine and its checkpoints."
        updates = {"reason": PREPARING, "message": message, "wait": None}
    elif status.state is State.SUSPENDING:
        updates = {"message": "The run is saving and stopping.", "wait": None}
    elif status.state is State.SUSPENDED:
        updates = {"message": f"The run is stopped. To continue it, {_describe_repeat(name)}."}
    fields = status.model_copy(update=updates).to_json()
    for problem in (fields.get("problem", {}), *fields.get("warnings", ()), *fields.get("failureHistory", ())):
        for field in ("slot", "pod", "node"):
            problem.pop(field, None)
    localized: Json = json.loads(names.localize_commands(json.dumps(fields)))
    return localized


def _describe_repeat(name: str) -> str:
    return f"repeat its command with `--name {name}`"


def _read_log(run: RunDirectory, follow: bool) -> Iterator[bytes]:
    """Yield the complete lines of a run's log. With `follow`, continue until the run ends or the log is rotated."""
    with suppress(FileNotFoundError), run.rotated_log.open("rb") as file:
        yield from file
    with suppress(FileNotFoundError), run.log.open("rb") as file:
        while True:
            may_grow = follow and run.is_running() and os.path.samestat(run.log.stat(), os.fstat(file.fileno()))
            while (line := file.readline()).endswith(b"\n"):
                yield line
            if not may_grow:
                return
            file.seek(-len(line), os.SEEK_CUR)
            time.sleep(POLL_SECONDS)
