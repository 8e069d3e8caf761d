"""Test that a sidecar which ignores SIGTERM never holds a pod, and with it the quota, for the grace period."""

from pathlib import Path

import pytest

from ciuic_operator.pods.sizing import TERMINATION_GRACE_SECONDS
from tests.e2e.conftest import Operator
from tests.support.cluster.commands import Command
from tests.support.cluster.governance import governed_namespace
from tests.support.cluster.jobs import TrainingJob, script, wait_until

pytestmark = pytest.mark.suite("pods")
BEFORE_GRACE_ENDS_SECONDS = TERMINATION_GRACE_SECONDS / 2


def test_pod_is_released_after_an_edit_an_orphaning_and_the_end(
    operator: Operator, kubectl: Command, tmp_path: Path
) -> None:
    with governed_namespace(kubectl, tmp_path, pods=1) as namespace:
        user = namespace.user
        job = TrainingJob(namespace.user, namespace.name, "held", {})

        def apply(seconds: int, state: str, attempt: int) -> None:
            body = script("held", f"import time; time.sleep({seconds})", nodes=1)
            user("apply", "-n", namespace.name, "-f", "-", stdin=body)
            expected = {"state": state, "attempt": attempt}.items()
            job.wait(
                f"attempt {attempt} is {state}", lambda status: expected <= status.items(), BEFORE_GRACE_ENDS_SECONDS
            )

        apply(9999, "Running", attempt=1)
        apply(9998, "Running", attempt=2)
        user("delete", "dsj", "held", "-n", namespace.name, "--cascade=orphan")
        apply(0, "Complete", attempt=1)
        wait_until("the finished pod is gone", lambda: not job.pods(), job.describe, BEFORE_GRACE_ENDS_SECONDS)
