"""Recording of pod state transitions from an API server watch."""

import json
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.cluster.jobs import CACHE, kubeconfig
from tests.support.recorded_traces import PodTransitions


@contextmanager
def record_pod_transitions(namespace: str) -> Iterator[PodTransitions]:
    """Record the state transitions of every pod created in the namespace while the context is active."""
    transitions: PodTransitions = {}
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
                _record_event(transitions, json.loads(line), time.monotonic())

        following = threading.Thread(target=follow)
        try:
            following.start()
            yield transitions
        finally:
            watching.kill()
            if following.is_alive():
                following.join()


def _record_event(transitions: PodTransitions, event: dict[str, Any], now: float) -> None:
    # A promoted spare keeps its name, but gets other labels.
    name = event["object"]["metadata"]["name"]
    state = _state(event)
    history = transitions.setdefault("-".join(name.split("-")[-2:]), [])
    if state and (not history or history[-1][0] != state):
        history.append((state, now))


def _state(event: dict[str, Any]) -> str:
    """Return the pod state for a watch event, or an empty string if the simulation does not model it."""
    pod = event["object"]
    if event["type"] == "DELETED":
        return "deleted"
    if "deletionTimestamp" in pod["metadata"]:
        return "terminating"
    node = pod["spec"].get("nodeName")
    return {"Pending": "scheduled" if node else "created", "Running": "running"}.get(pod["status"]["phase"], "")
