"""The end, suspensions, and what can not be run. Rows of test_planner."""

from ciuic_api.reasons import Reason
from ciuic_operator.core.model import DeleteJob, Node
from tests.support.builders import PODS, JobStatus, State, committed, ended, job, pod, restarting, status, trains, world
from tests.unit.operator.planner_cases.fixtures import (
    ELSEWHERE,
    Row,
    attempt,
    deletes,
    every,
    in_two,
    never_out,
    no_action,
    says,
)

ROWS: tuple[Row, ...] = (
    # the end
    Row(
        "all ended well",
        world(
            job(status(last_committed=committed(100))),
            PODS,
            {0: ended(0, 0, step=100, uploads_done=True), 1: ended(1, 0, step=100, uploads_done=True)},
        ),
        Reason.COMPLETED,
        every(lambda p: p.status.state is State.COMPLETE and all(d.finish for d in p.directives.values())),
    ),
    Row(
        "all ended well, and the last checkpoint never became whole",
        world(
            job(status(last_committed=committed(90))),
            PODS,
            {0: ended(0, 0, step=100, uploads_done=True), 1: ended(1, 0, step=100, uploads_done=True)},
        ),
        Reason.CHECKPOINT_INCOMPLETE,
        every(attempt(2, False, State.RESTARTING), says("after step 100", "of step 90")),
    ),
    Row(
        "not before the last upload",
        world(
            job(status()),
            PODS,
            {0: ended(0, 0, step=100, uploads_done=False), 1: ended(1, 0, step=100, uploads_done=True)},
        ),
        Reason.TRAINING,
        says("uploaded"),
    ),
    Row(
        "a rank that never gets out, after the last step was committed",
        world(job(status(last_committed=committed(100))), PODS, {0: ended(0, 0, step=100), 1: never_out(1)}),
        Reason.COMPLETED,
        lambda p: p.status.state is State.COMPLETE,
    ),
    Row(
        "it may take its time",
        world(job(status(last_committed=committed(100))), PODS, {0: ended(0, 0, step=100), 1: never_out(1, 500.0)}),
        Reason.TRAINING,
        every(no_action, attempt(1, True, State.RUNNING)),
    ),
    Row(
        "a rank that never gets out, and the last checkpoint is not whole",
        world(job(status(last_committed=committed(90))), PODS, {0: ended(0, 0, step=100), 1: never_out(1)}),
        Reason.STALLED,
        every(attempt(1, True, State.RUNNING), says("phase exit")),
    ),
    Row(
        "a pod lost after the last step was committed",
        world(job(status(last_committed=committed(100))), (pod(0),), {0: ended(0, 0, step=100)}),
        Reason.COMPLETED,
        lambda p: p.status.state is State.COMPLETE,
    ),
    Row(
        "a complete job is left alone",
        world(job(status(State.COMPLETE, reason="Completed", completion_time="2026-11-30T11:59:50Z")), PODS, {}),
        Reason.COMPLETED,
        no_action,
    ),
    Row(
        "a complete job's lingering pods go",
        world(job(status(State.COMPLETE, reason="Completed", completion_time="2026-11-30T11:59:00Z")), PODS, {}),
        Reason.COMPLETED,
        deletes("tiny-0-0", "tiny-1-1"),
    ),
    Row(
        "a failed job is not restarted",
        world(job(status(State.FAILED, reason="CrashLoop", completion_time="2026-11-30T11:59:50Z")), (), {}),
        Reason.CRASH_LOOP,
        no_action,
    ),
    Row(
        "its time to live is over",
        world(
            job(
                status(State.COMPLETE, reason="Completed", completion_time="2026-11-30T11:59:00Z"),
                runPolicy={"ttlSecondsAfterFinished": 30},
            ),
            (),
            {},
        ),
        Reason.COMPLETED,
        lambda p: DeleteJob() in p.actions,
    ),
    Row(
        "a job being deleted",
        world(job(status(), deleting=True), (pod(0),), {}),
        Reason.POD_DELETED,
        every(no_action, attempt(1, True, State.RUNNING), lambda p: not p.directives),
    ),
    Row(
        "too long in all",
        world(job(status(), runPolicy={"activeDeadlineSeconds": 60}), PODS, {0: trains(0), 1: trains(1)}),
        Reason.DEADLINE_EXCEEDED,
        lambda p: p.status.state is State.FAILED,
    ),
    Row(
        "too long to start",
        world(
            job(
                status(State.PENDING, 0, False, reason="Unschedulable", message="fits nowhere"),
                runPolicy={"startupDeadlineSeconds": 60},
            ),
            PODS,
            {},
        ),
        Reason.STARTUP_DEADLINE_EXCEEDED,
        says("fits nowhere"),
    ),
    # suspend
    Row(
        "suspended before it ran",
        world(job(JobStatus(), runPolicy={"suspend": True})),
        Reason.SUSPENDED,
        every(no_action, lambda p: p.status.state is State.SUSPENDED),
    ),
    Row(
        "suspend stops gracefully",
        world(job(status(), runPolicy={"suspend": True}), PODS, {0: trains(0), 1: trains(1)}),
        Reason.SUSPENDING,
        every(
            no_action,
            lambda p: all((d.stop, d.run, d.grace_seconds) == (True, False, 150) for d in p.directives.values()),
        ),
    ),
    Row(
        "a pod on a lost node does not keep a job from being suspended",
        world(
            job(status(State.SUSPENDING, reason="Suspending"), runPolicy={"suspend": True}),
            (pod(1, deleting=True),),
            nodes={"node1": Node(name="node1", ready=False, unreachable=True)},
        ),
        Reason.SUSPENDED,
        attempt(1, True, State.SUSPENDED),
    ),
    Row(
        "a pod that ends does, for a while",
        world(
            job(status(State.SUSPENDING, reason="Suspending"), runPolicy={"suspend": True}),
            (pod(1, deleting=True),),
            nodes={"node1": Node(name="node1", ready=True, unreachable=False)},
        ),
        Reason.SUSPENDING,
        attempt(1, True, State.SUSPENDING),
    ),
    Row(
        "and no longer than that",
        world(
            job(
                status(State.SUSPENDING, reason="Suspending", state_since="2026-11-30T11:50:00Z"),
                runPolicy={"suspend": True},
            ),
            (pod(1, deleting=True),),
            nodes={"node1": Node(name="node1", ready=True, unreachable=False)},
        ),
        Reason.SUSPENDED,
        attempt(1, True, State.SUSPENDED),
    ),
    Row(
        "however long the ranks had run before",
        world(
            job(status(state_since="2026-11-30T10:00:00Z"), runPolicy={"suspend": True}),
            (pod(0, deleting=True), pod(1, deleting=True)),
            nodes={"node1": Node(name="node1", ready=True, unreachable=False)},
        ),
        Reason.SUSPENDING,
        attempt(1, True, State.SUSPENDING),
    ),
    Row(
        "pods go when uploads are done",
        world(
            job(status(State.SUSPENDING, reason="Suspending"), runPolicy={"suspend": True}),
            PODS,
            {0: ended(0, 75, uploads_done=True), 1: ended(1, 75, uploads_done=True)},
        ),
        Reason.SUSPENDING,
        deletes("tiny-0-0", "tiny-1-1"),
    ),
    Row(
        "and not before",
        world(
            job(
                status(State.SUSPENDING, reason="Suspending", state_since="2026-11-30T11:59:30Z"),
                runPolicy={"suspend": True},
            ),
            PODS,
            {0: ended(0, 75, uploads_done=True), 1: trains(1)},
        ),
        Reason.SUSPENDING,
        no_action,
    ),
    Row(
        "a suspension says what goes on",
        world(job(status(), runPolicy={"suspend": True}), PODS, {0: trains(0), 1: trains(1)}),
        Reason.SUSPENDING,
        says("the ranks write a last checkpoint"),
    ),
    Row(
        "of ranks that were not let go",
        world(job(restarting(), runPolicy={"suspend": True}), PODS, in_two()),
        Reason.SUSPENDING,
        says("no rank runs: the pods go"),
    ),
    Row(
        "of a command",
        world(job(status(), command=["python", "x.py"], runPolicy={"suspend": True}), PODS, {0: trains(0)}),
        Reason.SUSPENDING,
        says("the ranks are asked to stop"),
    ),
    Row(
        "of a command that keeps checkpoints",
        world(
            job(status(), command=["python", "x.py"], checkpoint={"path": "s3://ckpt/a"}, runPolicy={"suspend": True}),
            PODS,
            {0: trains(0)},
        ),
        Reason.SUSPENDING,
        says("the ranks write a last checkpoint"),
    ),
    Row(
        "and that S3 was waited for in vain",
        world(
            job(
                status(State.SUSPENDING, reason="Suspending", state_since="2026-11-30T11:50:00Z"),
                runPolicy={"suspend": True},
            ),
            PODS,
            {0: ended(0, 75), 1: ended(1, 75)},
        ),
        Reason.SUSPENDING,
        every(says("was not in S3 within", "the pods go without it"), deletes("tiny-0-0", "tiny-1-1")),
    ),
    Row(
        "nor is a stop waited for that can not be told",
        world(job(status(State.SUSPENDING, reason="Suspending"), runPolicy={"suspend": True}), ELSEWHERE, {}),
        Reason.SUSPENDING,
        deletes("tiny-0-0", "tiny-1-1"),
    ),
    Row(
        "resumed as a new attempt",
        world(job(status(State.SUSPENDED, reason="Suspended")), (), {}),
        Reason.RESUMED,
        every(attempt(2, False, State.PENDING), lambda p: p.status.parent == 1),
    ),
    # impossible
    Row(
        "a contradiction of label and block",
        world(job(problems=((Reason.INVALID_SPEC, "both"),))),
        Reason.INVALID_SPEC,
        no_action,
    ),
    Row(
        "training without a place for checkpoints, where no policy refuses it",
        world(job(checkpoint={"run": "team/tiny"})),
        Reason.INVALID_SPEC,
        every(no_action, says("checkpoint.path is missing", "s3://")),
    ),
    Row(
        "a memory tier that does not fit",
        world(job(checkpoint={"path": "s3://ckpt/a", "memory": {"sizeLimit": "1Mi"}})),
        Reason.MEMORY_TIER_TOO_SMALL,
        every(no_action, says("1 MiB")),
    ),
    Row(
        "a model whose layers no rank can gather",
        world(job(training={"steps": 100, "model": {"preset": "DeepSeek-V3"}})),
        Reason.INVALID_SPEC,
        every(no_action, says("671 billion parameters", "GiB a rank (weights ", "set training.expertParallel")),
    ),
    Row(
        "labels edited while it trains",
        world(job(status(), problems=((Reason.INVALID_SPEC, "both"),)), PODS, {0: trains(0), 1: trains(1)}),
        Reason.TRAINING,
        no_action,
    ),
)
