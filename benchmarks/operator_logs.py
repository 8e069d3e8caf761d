"""Copies the operator's log to files while a benchmark runs, because a fault may replace its pod."""

import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kubernetes.client import ApiException
from urllib3.exceptions import HTTPError

from tests.support.cluster import jobs
from tools.processes.api_client import reader

NAMESPACE = "deepseekjob-system"
SELECTOR = "app.kubernetes.io/name=deepseekjob"
POLL_SECONDS = 3.0


@contextmanager
def keep_operator_logs(directory: Path) -> Iterator[None]:
    """Write one file for each container of the operator that runs during the context."""
    directory.mkdir(parents=True, exist_ok=True)
    followers: dict[Path, subprocess.Popen[bytes]] = {}
    finished = threading.Event()

    def follow_new_containers() -> None:
        for pod in reader(jobs.kubeconfig()).pods(NAMESPACE, SELECTOR):
            name = pod["metadata"]["name"]
            for container in pod["status"].get("containerStatuses", ()):
                file = directory / f"operator-{name}-{container['restartCount']}.log"
                is_followed = file in followers and followers[file].poll() is None
                if "running" in container["state"] and not is_followed and "deletionTimestamp" not in pod["metadata"]:
                    followers[file] = _follow_log(name, file)

    def poll() -> None:
        while not finished.wait(POLL_SECONDS):
            with suppress(ApiException, HTTPError):  # A fault may have stopped the API server.
                follow_new_containers()

    thread = threading.Thread(target=poll, name="operator-logs", daemon=True)
    thread.start()
    try:
        yield
    finally:
        finished.set()
        thread.join(2 * POLL_SECONDS)
        for follower in followers.values():
            follower.terminate()
            follower.wait()


def _follow_log(pod: str, file: Path) -> subprocess.Popen[bytes]:
    """Append a pod's log to a file. After a broken connection, the file gets the earlier lines a second time."""
    kubectl = (jobs.CACHE / "bin/current/kubectl", f"--kubeconfig={jobs.kubeconfig()}")
    with file.open("ab") as output:
        return subprocess.Popen([*kubectl, "logs", "--follow", "-n", NAMESPACE, pod], stdout=output, stderr=output)
