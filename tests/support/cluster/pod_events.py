"""What the API server tells of a job's pods while it lives, in the order in which the operator hears it. For recorded traces."""

import json
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.cluster.jobs import CACHE, kubeconfig
from tests.support.recorded_traces import Lives


@contextmanager
def pod_lives(namespace: str) -> Iterator[Lives]:
    """Of every pod that is made within the block."""
    lives: Lives = {}
    get = [str(CACHE / "bin/current/kubectl"), "get", "--raw"]
    path = f"/api/v1/namespaces/{namespace}/pods"
    environment = os.environ | {"KUBECONFIG": str(kubeconfig())}
    # Watch from the list's version, so that no event is lost while the watch is connecting.
    version = json.loads(subprocess.check_output([*get, path], env=environment))["metadata"]["resourceVersion"]
    command = [*get, f"{path}?watch=true&resourceVersion={version}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as watching:
        assert watching.stdout is not None

        def follow() -> None:
            assert watching.stdout is not None
            for line in watching.stdout:
                _note(lives, json.loads(line), time.monotonic())

        following = threading.Thread(target=follow)
        try:
            following.start()
            yield lives
        finally:
            watching.kill()
            if following.is_alive():
                following.join()


def _note(lives: Lives, event: dict[str, Any], now: float) -> None:
    labels, state = event["object"]["metadata"].get("labels", {}), _state(event)
    life = lives.setdefault(f"{labels.get('ciuic.io/slot')}-{labels.get('ciuic.io/incarnation')}", [])
    if state and (not life or life[-1][0] != state):
        life.append((state, now))


def _state(event: dict[str, Any]) -> str:
    """Empty for what the simulated cluster does not tell apart."""
    pod = event["object"]
    if event["type"] == "DELETED":
        return "gone"
    if "deletionTimestamp" in pod["metadata"]:
        return "ending"
    placed = pod["spec"].get("nodeName")
    return {"Pending": "placed" if placed else "made", "Running": "runs"}.get(pod["status"]["phase"], "")
