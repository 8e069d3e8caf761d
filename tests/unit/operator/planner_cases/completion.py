"""Planner test cases for completion, suspension and invalid specs."""

from dataclasses import replace
from datetime import timedelta

from ciuic_api.reasons import Reason
from ciuic_api.training.spec import Training
from ciuic_api.wire.messages import RankState
from ciuic_operator.model.plan import DeleteJob
from ciuic_operator.model.world import Node, World
from tests.support.builders import (
    NOW,
    PODS,
    JobStatus,
    State,
    committed,
    exited_report,
    job,
    pod,
    restarting,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import (
    MISMATCHED_PODS,
    Case,
    all_of,
    attempt,
    deletes,
    message_contains,
    no_action,
    second_attempt_reports,
    stuck_at_exit,
)


def finish_epochs(step: int, committed_step: int) -> World:
    """Return a job that is configured in epochs, whose ranks reported 100 steps in total and exited at `step`."""
    original = job(status(last_committed=committed(committed_step)))
    spec = original.spec.model_copy(update={"training": Training(epochs=2)})
    ranks = [RankState(rank=slot, step=step, total_steps=100, exit_code=0) for slot in (0, 1)]
    reports = {rank.rank: exited_report(rank.rank, 0, ranks=(rank,), uploads_done=True) for rank in ranks}
    return world(replace(original, spec=spec), PODS, reports)


CASES: tuple[Case, ...] = (
    Case(
        "epochs end at the step that the ranks report",
        finish_epochs(100, 100),
        Reason.COMPLETED,
        lambda p: p.status.state is State.COMPLETE,
    ),
    Case(
        "epochs need the final checkpoint",
        finish_epochs(100, 90),
        Reason.CHECKPOINT_INCOMPLETE,
        message_contains("after step 100", "at step 90"),
    ),
    # Completion
    Case(
        "all ranks exit successfully",
        world(
            job(status(last_committed=committed(100))),
            PODS,
            {0: exited_report(0, 0, step=100, uploads_done=True), 1: exited_report(1, 0, step=100, uploads_done=True)},
        ),
        Reason.COMPLETED,
        all_of(lambda p: p.status.state is State.COMPLETE and all(d.finish for d in p.directives.values())),
    ),
    Case(
        "an incomplete final checkpoint causes a restart",
        world(
            job(status(last_committed=committed(90))),
            PODS,
            {0: exited_report(0, 0, step=100, uploads_done=True), 1: exited_report(1, 0, step=100, uploads_done=True)},
        ),
        Reason.CHECKPOINT_INCOMPLETE,
        all_of(attempt(2, False, State.RESTARTING), message_contains("after step 100", "at step 90")),
    ),
    Case(
        "completion waits for the final upload",
        world(
            job(status()),
            PODS,
            {0: exited_report(0, 0, step=100, uploads_done=False), 1: exited_report(1, 0, step=100, uploads_done=True)},
        ),
        Reason.TRAINING,
        message_contains("Uploading the final checkpoint"),
    ),
    Case(
        "a hang at exit after the final commit completes the job",
        world(
            job(status(last_committed=committed(100))), PODS, {0: exited_report(0, 0, step=100), 1: stuck_at_exit(1)}
        ),
        Reason.COMPLETED,
        lambda p: p.status.state is State.COMPLETE,
    ),
    Case(
        "a rank may exit slowly within its timeout",
        world(
            job(status(last_committed=committed(100))),
            PODS,
            {0: exited_report(0, 0, step=100), 1: stuck_at_exit(1, 500.0)},
        ),
        Reason.TRAINING,
        all_of(no_action, attempt(1, True, State.RUNNING)),
    ),
    Case(
        "a hang at exit before the final commit is a stall",
        world(job(status(last_committed=committed(90))), PODS, {0: exited_report(0, 0, step=100), 1: stuck_at_exit(1)}),
        Reason.NO_PROGRESS,
        all_of(attempt(1, True, State.RUNNING), message_contains("in the exit phase")),
    ),
    Case(
        "a pod lost after the last step was committed",
        world(job(status(last_committed=committed(100))), (pod(0),), {0: exited_report(0, 0, step=100)}),
        Reason.COMPLETED,
        lambda p: p.status.state is State.COMPLETE,
    ),
    Case(
        "a rank that fails during the export is restarted",
        world(
            job(status(last_committed=committed(100)), training={"steps": 100, "export": {"path": "s3://ckpt/model"}}),
            PODS,
            {0: exited_report(0, 0, step=100), 1: exited_report(1, 1, step=100)},
        ),
        Reason.RANK_FAILED,
        lambda p: p.status.attempt == 2,
    ),
    Case(
        "a complete job is left alone",
        world(job(status(State.COMPLETE, reason="Completed", completion_time="2026-11-30T11:59:50Z")), PODS, {}),
        Reason.COMPLETED,
        no_action,
    ),
    Case(
        "lingering pods of a complete job are deleted",
        world(job(status(State.COMPLETE, reason="Completed", completion_time="2026-11-30T11:59:00Z")), PODS, {}),
        Reason.COMPLETED,
        deletes("tiny-0-0", "tiny-1-1"),
    ),
    Case(
        "a failed job is not restarted",
        world(job(status(State.FAILED, reason="CrashLoop", completion_time="2026-11-30T11:59:50Z")), (), {}),
        Reason.CRASH_LOOP,
        no_action,
    ),
    Case(
        "a job is deleted after its TTL",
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
    Case(
        "a job being deleted",
        world(job(status(), deleting=True), (pod(0),), {}),
        Reason.POD_DELETED,
        all_of(no_action, attempt(1, True, State.RUNNING), lambda p: not p.directives),
    ),
    Case(
        "running ranks reach the time limit",
        world(
            job(status(allocated_at="2026-01-01T00:00:00Z"), runPolicy={"activeDeadlineSeconds": 60}),
            PODS,
            {0: training_report(0), 1: training_report(1)},
        ),
        Reason.SAVING_CHECKPOINT,
        lambda p: p.status.stop is not None and not any(directive.run for directive in p.directives.values()),
    ),
    Case(
        "the active deadline is exceeded",
        world(
            job(
                status(State.RESTARTING, 2, False, allocated_at="2026-01-01T00:00:00Z"),
                runPolicy={"activeDeadlineSeconds": 60},
            ),
            PODS,
            {},
        ),
        Reason.DEADLINE_EXCEEDED,
        lambda p: p.status.state is State.FAILED,
    ),
    Case(
        "the startup deadline is exceeded",
        world(
            job(
                status(State.PENDING, 0, False, reason="Unschedulable", message="No node fits."),
                runPolicy={"startupDeadlineSeconds": 60},
            ),
            PODS,
            {},
        ),
        Reason.STARTUP_DEADLINE_EXCEEDED,
        message_contains("No node fits."),
    ),
    # Suspension
    Case(
        "suspended before it ran",
        world(job(JobStatus(), runPolicy={"suspend": True})),
        Reason.SUSPENDED,
        all_of(no_action, lambda p: p.status.state is State.SUSPENDED, message_contains("kubectl deepseek resume")),
    ),
    Case(
        "suspend stops gracefully",
        world(job(status(), runPolicy={"suspend": True}), PODS, {0: training_report(0), 1: training_report(1)}),
        Reason.SUSPENDING,
        all_of(
            no_action,
            lambda p: all((d.stop, d.run, d.stop_seconds) == (True, False, 270) for d in p.directives.values()),
        ),
    ),
    Case(
        "a pod on a lost node does not keep a job from being suspended",
        world(
            job(status(State.SUSPENDING, reason="Suspending"), runPolicy={"suspend": True}),
            (pod(1, deleting=True),),
            nodes={"node1": Node(name="node1", ready=False, unreachable=True)},
        ),
        Reason.SUSPENDED,
        attempt(1, True, State.SUSPENDED),
    ),
    Case(
        "suspension waits for a terminating pod",
        world(
            job(status(State.SUSPENDING, reason="Suspending"), runPolicy={"suspend": True}),
            (pod(1, deleting=True),),
            nodes={"node1": Node(name="node1", ready=True, unreachable=False)},
        ),
        Reason.SUSPENDING,
        attempt(1, True, State.SUSPENDING),
    ),
    Case(
        "the wait for a terminating pod times out",
        world(
            job(
                status(State.SUSPENDING, reason="Suspending", state_since="2026-11-30T11:50:00Z"),
                runPolicy={"suspend": True},
            ),
            (pod(1, deleting=True, deletion_deadline=NOW - timedelta(seconds=61)),),
            nodes={"node1": Node(name="node1", ready=True, unreachable=False)},
        ),
        Reason.SUSPENDED,
        attempt(1, True, State.SUSPENDED),
    ),
    Case(
        "training time does not count toward the suspension timeout",
        world(
            job(status(state_since="2026-11-30T10:00:00Z"), runPolicy={"suspend": True}),
            (pod(0, deleting=True), pod(1, deleting=True)),
            nodes={"node1": Node(name="node1", ready=True, unreachable=False)},
        ),
        Reason.SUSPENDING,
        attempt(1, True, State.SUSPENDING),
    ),
    Case(
        "suspension deletes pods after the uploads",
        world(
            job(status(State.SUSPENDING, reason="Suspending"), runPolicy={"suspend": True}),
            PODS,
            {0: exited_report(0, 75, uploads_done=True), 1: exited_report(1, 75, uploads_done=True)},
        ),
        Reason.SUSPENDING,
        deletes("tiny-0-0", "tiny-1-1"),
    ),
    Case(
        "suspension keeps pods until the uploads finish",
        world(
            job(
                status(State.SUSPENDING, reason="Suspending", state_since="2026-11-30T11:59:30Z"),
                runPolicy={"suspend": True},
            ),
            PODS,
            {0: exited_report(0, 75, uploads_done=True), 1: training_report(1)},
        ),
        Reason.SUSPENDING,
        no_action,
    ),
    Case(
        "suspension message while training",
        world(job(status(), runPolicy={"suspend": True}), PODS, {0: training_report(0), 1: training_report(1)}),
        Reason.SUSPENDING,
        message_contains("stopping after the same step to save a checkpoint"),
    ),
    Case(
        "suspension message before ranks start",
        world(job(restarting(), runPolicy={"suspend": True}), PODS, second_attempt_reports()),
        Reason.SUSPENDING,
        message_contains("No ranks are running. Deleting the pods."),
    ),
    Case(
        "suspension message for a custom script",
        world(job(status(), command=["python", "x.py"], runPolicy={"suspend": True}), PODS, {0: training_report(0)}),
        Reason.SUSPENDING,
        message_contains("The program of each rank gets SIGTERM and 270 s to exit"),
    ),
    Case(
        "suspension message after an upload timeout",
        world(
            job(
                status(State.SUSPENDING, reason="Suspending", state_since="2026-11-30T11:50:00Z"),
                runPolicy={"suspend": True},
            ),
            PODS,
            {0: exited_report(0, 75), 1: exited_report(1, 75)},
        ),
        Reason.SUSPENDING,
        all_of(
            message_contains("was not saved within 600 s", "Deleting the pods"),
            deletes("tiny-0-0", "tiny-1-1"),
        ),
    ),
    Case(
        "suspension immediately deletes pods of another installation",
        world(job(status(State.SUSPENDING, reason="Suspending"), runPolicy={"suspend": True}), MISMATCHED_PODS, {}),
        Reason.SUSPENDING,
        deletes("tiny-0-0", "tiny-1-1"),
    ),
    Case(
        "resumed as a new attempt",
        world(job(status(State.SUSPENDED, reason="Suspended")), (), {}),
        Reason.RESUMED,
        all_of(attempt(2, False, State.PENDING), lambda p: p.status.parent == 1),
    ),
    # Invalid specs
    Case(
        "the watchdog label contradicts the spec",
        world(job(problems=((Reason.INVALID_SPEC, "both"),))),
        Reason.INVALID_SPEC,
        no_action,
    ),
    Case(
        "the checkpoint path is missing",
        world(job(checkpoint={"run": "team/tiny"})),
        Reason.INVALID_SPEC,
        all_of(no_action, message_contains("checkpoint.path is missing", "s3://")),
    ),
    Case(
        "the model is too large for a rank",
        world(job(training={"steps": 100, "model": {"preset": "DeepSeek-V3"}})),
        Reason.INVALID_SPEC,
        all_of(
            no_action,
            message_contains("671 billion parameters", "TiB per rank (weights ", "set training.expertParallel"),
        ),
    ),
    Case(
        "an invalid label edit does not stop training",
        world(
            job(status(), problems=((Reason.INVALID_SPEC, "both"),)),
            PODS,
            {0: training_report(0), 1: training_report(1)},
        ),
        Reason.TRAINING,
        no_action,
    ),
)
