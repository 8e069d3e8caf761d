"""Times the commands, the Python client and the dashboard's requests."""

import itertools
import shutil
import subprocess
import time
import urllib.parse
from collections.abc import Iterator, Sequence
from functools import partial

import urllib3

from benchmarks.cluster import kubectl
from benchmarks.response_times.inputs import RUN, Inputs
from benchmarks.response_times.timing import KUBECTL, PLUGIN, PYTHON, TIMEOUT_SECONDS, Checkout, Row, Timing, repeat
from ciuic_api.names import LABEL_JOB
from tests.support import ROOT


class Clients:
    """Measures with one set of inputs. The rows of its methods have the same order for each set."""

    def __init__(self, checkout: Checkout, inputs: Inputs) -> None:
        self._checkout = checkout
        self._inputs = inputs
        self._scope = ("-n", inputs.namespace)
        self._pod = kubectl("get", "pods", *self._scope, "-l", f"{LABEL_JOB}=running", "-o", "name").stdout.strip()

    def time_commands_with_input(self) -> Iterator[Row]:
        inputs = self._inputs
        yield self._compare("list", "list", f"{inputs.jobs} jobs", "get dsj")
        yield self._compare("logs", "logs running", f"{inputs.lines:,} lines", f"logs {self._pod}")
        yield self._compare("checkpoints list", "checkpoints list saved", f"{inputs.checkpoints} checkpoints")
        yield Row("`download`", f"{inputs.results} files", repeat(self._download))
        yield Row("`run --dry-run`", f"{inputs.files:,} files", repeat(partial(self._run, "--dry-run")))

    def time_submission(self) -> Row:
        """Call this last, because pods start and stop during and after it."""
        return Row("`run --detach`", f"{self._inputs.files:,} files", repeat(partial(self._run, "--detach")))

    def time_other_commands(self) -> Iterator[Row]:
        yield self._compare("--help", "--help", reference="--help")
        yield self._compare("version", "version", reference="version")
        yield self._compare("status", "status running", reference="get dsj running")
        yield self._compare("wait", "wait finished", reference="wait dsj finished --for=condition=Complete")
        yield self._compare("exec", "exec running -- true", reference=f"exec {self._pod} -- true")
        yield self._compare("doctor", "doctor running")
        yield self._compare("nodes", "nodes", reference="get nodes")
        yield self._compare("convert", "convert other.yaml")
        yield self._compare("lr", f"lr {ROOT}/deploy/examples/tiny.yaml")
        yield self._compare("checkpoints pin", "checkpoints pin saved")
        yield self._compare("stop", "stop sweep-0", reference="patch dsj sweep-0 --type=merge -p {}")
        names = (f"sweep-{number}" for number in itertools.count())
        ours = repeat(lambda: self._time_once([*PLUGIN, "delete", *self._scope, next(names)]))
        theirs = repeat(lambda: self._time_once([KUBECTL, "delete", *self._scope, "dsj", next(names)]))
        yield Row("`delete`", "", ours, "`kubectl delete`", theirs)

    def time_python_client(self) -> Iterator[Row]:
        inputs = self._inputs
        client = f"from deepseekjob import Client; client = Client({inputs.namespace!r})"
        programs = (
            ("`status` of each of `list_jobs`", f"{inputs.jobs} jobs", "[job.status() for job in client.list_jobs()]"),
            ("`logs`", f"{inputs.lines:,} lines", "list(client.get_job('running').logs())"),
        )
        for name, size, code in programs:
            yield Row(f"Python: {name}", size, self._time([*PYTHON, f"{client}; {code}"]))

    def time_dashboard(self) -> list[Row]:
        inputs = self._inputs
        job = f"jobs/{inputs.namespace}/running"
        requests = (
            ("the list", f"{inputs.jobs} jobs", f"jobs/{inputs.namespace}"),
            ("a job", "", job),
            ("curves", "", f"{job}/history"),
            ("the end of a log", f"{inputs.lines:,} lines", f"{job}/logs/0"),
            ("a page of the whole log", f"{inputs.lines:,} lines", f"{job}/logs/0/last"),
            ("deleted jobs", "", f"runs/{inputs.namespace}"),
        )
        command = [*PLUGIN, "dashboard", *self._scope, "--no-browser"]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        with subprocess.Popen(command, env=self._checkout.environment, text=True, **pipes) as server:  # type: ignore[call-overload]
            try:
                link = urllib.parse.urlsplit(server.stdout.readline().split()[1])
                request = partial(_time_request, link.netloc, link.fragment.partition("token=")[2])
                return [
                    Row(f"Dashboard: {name}", size, repeat(partial(request, path))) for name, size, path in requests
                ]
            finally:
                server.terminate()

    def _compare(self, name: str, arguments: str, size: str = "", reference: str = "") -> Row:
        is_offline = name in ("--help", "version", "convert", "lr")
        scope = () if is_offline else self._scope
        ours = self._time([*PLUGIN, *scope, *arguments.split()])
        if not reference:
            return Row(f"`{name}`", size, ours)
        theirs = self._time([KUBECTL, *scope, *reference.split()])
        return Row(f"`{name}`", size, ours, f"`kubectl {reference.split()[0]}`", theirs)

    def _download(self) -> Timing:
        timing = self._time_once([*PLUGIN, "download", *self._scope, "finished", "downloaded"])
        shutil.rmtree(self._inputs.directory / "downloaded")
        return timing

    def _run(self, option: str) -> Timing:
        command = [*PLUGIN, *RUN, *self._scope, option, "--name", "submitted", "--", "python", "module_0.py"]
        timing = self._checkout.time(command, self._inputs.project)
        kubectl("delete", "dsj", "submitted", *self._scope, "--ignore-not-found", "--timeout=60s")
        return timing

    def _time(self, command: Sequence[str]) -> Timing:
        return repeat(partial(self._time_once, command))

    def _time_once(self, command: Sequence[str]) -> Timing:
        return self._checkout.time(command, self._inputs.directory)


def _time_request(host: str, token: str, path: str) -> Timing:
    started_at = time.monotonic()
    headers = {"Authorization": f"Bearer {token}"}
    response = urllib3.request("GET", f"http://{host}/api/{path}", headers=headers, timeout=TIMEOUT_SECONDS)
    if response.status != 200:
        raise RuntimeError(f"The dashboard has answered {path} with {response.status}: {response.data!r}")
    return Timing(time.monotonic() - started_at)
