"""Planner test cases from the creation of a job until its ranks start."""

from dataclasses import replace

from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import UploadState
from ciuic_api.wire.preflight import PreflightProblem
from tests.support.builders import (
    KINDS,
    PODS,
    Owner,
    Preflight,
    State,
    StoreState,
    checkpoint,
    committed,
    job,
    pod,
    quiesced_report,
    restarting,
    run_state,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import (
    MEMORY_20,
    NEW_STATUS,
    NUMBERED,
    Case,
    all_of,
    attempt,
    creates,
    from_zero,
    message_contains,
    restores,
    runs,
)

UNFINISHED_RUN = run_state(0, owner=None, manifests=(checkpoint(8),))
COMPLETED_RUN = run_state(
    0, owner=None, has_completed=True, manifests=(checkpoint(8),), changed_settings=("image: changed",)
)

CASES: tuple[Case, ...] = (
    # Startup
    Case(
        "a new job gets all its pods at once",
        world(job()),
        Reason.CREATING_PODS,
        all_of(creates(0, 1), lambda p: p.status.next_incarnation == 2 and p.urgent),
    ),
    Case(
        "a quota refusal is reported, and one pod is retried",
        world(job(), pod_rejection="pods is forbidden: exceeded quota: pods"),
        Reason.POD_CONFIG_ERROR,
        all_of(creates(0), message_contains("exceeded quota"), lambda p: p.urgent),
    ),
    Case(
        "pods of a deleted job with the same name terminate first",
        world(job(), foreign_pods=("tiny-0-0",)),
        Reason.WAITING_FOR_PODS,
        all_of(creates(), message_contains("tiny-0-0")),
    ),
    Case(
        "an unschedulable pod",
        world(job(NEW_STATUS), (pod(0, phase="Pending", unschedulable="0/1 nodes: cpu"), pod(1))),
        Reason.UNSCHEDULABLE,
        message_contains("tiny-0-0", "0/1 nodes"),
    ),
    Case(
        "a pod that the kubelet cannot start",
        world(
            job(NEW_STATUS),
            (pod(0, phase="Pending", waiting_reason="ContainerCreating"), pod(1)),
            startup_warnings={pod(0).uid: 'FailedMount: configmap "helo" not found'},
        ),
        Reason.POD_CONFIG_ERROR,
        message_contains("tiny-0-0", 'FailedMount: configmap "helo" not found'),
    ),
    Case(
        "an image that does not exist",
        world(
            job(NEW_STATUS),
            (pod(0), pod(1, phase="Pending", waiting_reason="ImagePullBackOff", waiting_message="not found")),
        ),
        Reason.IMAGE_UNAVAILABLE,
        message_contains("tiny-1-1", "not found"),
    ),
    Case(
        "a missing secret",
        world(
            job(NEW_STATUS),
            (
                pod(0),
                pod(
                    1,
                    phase="Pending",
                    waiting_reason="CreateContainerConfigError",
                    waiting_message='secret "s3" not found',
                ),
            ),
        ),
        Reason.POD_CONFIG_ERROR,
        message_contains('secret "s3" not found'),
    ),
    Case(
        "an agent that keeps crashing",
        world(job(NUMBERED), (pod(0), pod(1, restarts=3, exit_message="exit code 1")), {0: quiesced_report(0, 1)}),
        Reason.POD_FAILED,
        message_contains("tiny-1-1", "exit code 1"),
    ),
    Case(
        "agents connect",
        world(job(NEW_STATUS), PODS, {1: quiesced_report(1, 0)}),
        Reason.WAITING_FOR_AGENTS,
        message_contains("tiny-0-0"),
    ),
    Case(
        "S3 is unreachable at startup",
        world(
            job(NEW_STATUS),
            PODS,
            {
                0: quiesced_report(0, 0, run=run_state(0, store=StoreState.UNREACHABLE, message="timeout")),
                1: quiesced_report(1, 0),
            },
        ),
        Reason.WAITING_FOR_STORE,
        message_contains("timeout"),
    ),
    Case(
        "wrong credentials",
        world(
            job(NEW_STATUS),
            PODS,
            {
                0: quiesced_report(0, 0, run=run_state(0, store=StoreState.REFUSED, message="403 for bucket ckpt")),
                1: quiesced_report(1, 0),
            },
        ),
        Reason.STORE_REFUSED,
        message_contains("403 for bucket ckpt"),
    ),
    Case(
        "the first attempt gets a number",
        world(
            job(NEW_STATUS), PODS, {0: quiesced_report(0, 0, run=run_state(0, owner=None)), 1: quiesced_report(1, 0)}
        ),
        Reason.WAITING_FOR_AGENTS,
        all_of(attempt(1, False, State.PENDING), lambda p: p.urgent and runs()(p)),
    ),
    Case(
        "S3 becomes unreachable before the run is claimed",
        world(
            job(NUMBERED),
            PODS,
            {
                0: quiesced_report(
                    0, 1, run=run_state(1, store=StoreState.UNREACHABLE, message="timeout", claimed_attempt=0)
                ),
                1: quiesced_report(1, 1),
            },
        ),
        Reason.WAITING_FOR_STORE,
        message_contains("timeout"),
    ),
    Case(
        "a run copied without its attempt records",
        world(
            job(NEW_STATUS),
            PODS,
            {
                0: quiesced_report(0, 0, run=run_state(0, owner=None, manifests=(checkpoint(5000, 3),))),
                1: quiesced_report(1, 0),
            },
        ),
        Reason.WAITING_FOR_AGENTS,
        all_of(attempt(4, False, State.PENDING), lambda p: p.status.parent == 3),
    ),
    Case(
        "a checkpoint without an attempt record is restored",
        world(
            job(status(State.PENDING, 4, ranks_started=False, parent=3, reason="WaitingForAgents")),
            PODS,
            {0: quiesced_report(0, 4, run=run_state(4, manifests=(checkpoint(5000, 3),))), 1: quiesced_report(1, 4)},
        ),
        Reason.RESTORING,
        restores(5000, 3, "Store", "Store"),
    ),
    *(
        Case(
            f"an explicit run warns about the changes {changes}",
            world(
                replace(
                    job(status(State.PENDING, 4, ranks_started=False, parent=3, reason="WaitingForAgents")),
                    has_explicit_run=True,
                ),
                PODS,
                {
                    0: quiesced_report(0, 4, run=run_state(4, manifests=(checkpoint(8, 3),), changed_settings=changes)),
                    1: quiesced_report(1, 4),
                },
            ),
            Reason.RESTORING,
            check,
        )
        for changes, check in (
            ((), lambda p: not p.status.warnings),
            (("image: new",), lambda p: "(image: new)" in str(p.status.warnings)),
        )
    ),
    Case(
        "deadlines do not run while the spec is invalid",
        world(job(problems=((Reason.INVALID_SPEC, "both"),), runPolicy={"startupDeadlineSeconds": 60})),
        Reason.INVALID_SPEC,
        lambda p: p.status.start_time is None,
    ),
    Case(
        "the first attempt is numbered above all earlier attempts",
        world(
            job(NEW_STATUS),
            PODS,
            {
                0: quiesced_report(
                    0,
                    0,
                    run=run_state(
                        0,
                        attempts=(Attempt(attempt=1), Attempt(attempt=3, parent=1, restored=checkpoint(8))),
                        manifests=(checkpoint(8),),
                        owner=Owner(uid="dead", namespace="team", cluster="cluster-1", attempt=5),
                    ),
                ),
                1: quiesced_report(1, 0),
            },
            owner_alive=False,
        ),
        Reason.WAITING_FOR_AGENTS,
        all_of(
            attempt(6, False, State.PENDING),
            lambda p: p.status.parent == 3,
            lambda p: any(d.take_over == "dead" and d.claim for d in p.directives.values()),
        ),
    ),
    Case(
        "a deleted status is rebuilt from the agents' latest commits",
        world(
            job(NEW_STATUS),
            PODS,
            {0: training_report(0, 3, upload=UploadState(committed=checkpoint(30, 3))), 1: training_report(1, 3)},
        ),
        Reason.WAITING_FOR_AGENTS,
        all_of(attempt(4, False, State.PENDING), lambda p: p.status.parent == 3),
    ),
    Case(
        "another existing job owns the run",
        world(
            job(NEW_STATUS),
            PODS,
            {
                0: quiesced_report(
                    0,
                    0,
                    run=run_state(0, owner=Owner(uid="other", cluster="cluster-1", namespace="team", name="first")),
                ),
                1: quiesced_report(1, 0),
            },
            owner_alive=True,
        ),
        Reason.RUN_OWNED,
        all_of(message_contains("team/first"), lambda p: p.status.attempt == 0),
    ),
    Case(
        "the run's owner has not been looked up yet",
        world(
            job(NEW_STATUS),
            PODS,
            {
                0: quiesced_report(
                    0, 0, run=run_state(0, owner=Owner(uid="other", cluster="cluster-1", namespace="team"))
                ),
                1: quiesced_report(1, 0),
            },
        ),
        Reason.PREPARING_PODS,
        lambda p: p.status.attempt == 0,
    ),
    Case(
        "the run's owner is in another cluster",
        world(
            job(NEW_STATUS),
            PODS,
            {
                0: quiesced_report(0, 0, run=run_state(0, owner=Owner(uid="far", cluster="cluster-2"))),
                1: quiesced_report(1, 0),
            },
        ),
        Reason.RUN_OWNED,
        message_contains("ciuic.io/take-over-run: far"),
    ),
    *(
        Case(
            name,
            world(
                replace(job(NEW_STATUS), has_explicit_run=has_explicit_run),
                PODS,
                {
                    0: quiesced_report(0, 0, run=run_state(0, owner=Owner(uid="far", cluster="pc", is_released=True))),
                    1: quiesced_report(1, 0),
                },
            ),
            reason,
        )
        for name, has_explicit_run, reason in (
            ("a released run is continued by a job that names it", True, Reason.WAITING_FOR_AGENTS),
            ("a released run is not continued by a mere namesake", False, Reason.RUN_OWNED),
        )
    ),
    Case(
        "the annotation allows a takeover from another cluster",
        world(
            job(NEW_STATUS, take_over="far"),
            PODS,
            {
                0: quiesced_report(0, 0, run=run_state(0, owner=Owner(uid="far", cluster="cluster-2", attempt=2))),
                1: quiesced_report(1, 0),
            },
        ),
        Reason.WAITING_FOR_AGENTS,
        attempt(3, False, State.PENDING),
    ),
    *(
        Case(
            name,
            world(
                replace(job(NEW_STATUS), has_explicit_run=has_explicit_run),
                PODS,
                {
                    0: quiesced_report(
                        0, 0, run=run_state(0, owner=None, manifests=manifests, changed_settings=("image: changed",))
                    ),
                    1: quiesced_report(1, 0),
                },
            ),
            reason,
            lambda p: (
                p.status.attempt > 0 or all(text in p.message for text in ("image: changed", "--new-run", "--same-run"))
            ),
        )
        for name, manifests, has_explicit_run, reason in (
            ("checkpoints of another experiment", (checkpoint(8),), False, Reason.RUN_HAS_OTHER_SETTINGS),
            ("an explicit run resumes with other settings", (checkpoint(8),), True, Reason.WAITING_FOR_AGENTS),
            ("other settings without checkpoints", (), False, Reason.WAITING_FOR_AGENTS),
        )
    ),
    *(
        Case(
            name,
            world(
                replace(job(NEW_STATUS), has_explicit_run=has_explicit_run),
                PODS,
                {0: quiesced_report(0, 0, run=COMPLETED_RUN), 1: quiesced_report(1, 0)},
            ),
            reason,
            check,
        )
        for name, has_explicit_run, reason, check in (
            (
                "a completed run with the default name is left as it is",
                False,
                Reason.STARTING_NEW_RUN,
                lambda p: (p.status.attempt, p.status.run_start, p.status.parent) == (2, 2, None),
            ),
            (
                "a completed run with an explicit name continues",
                True,
                Reason.WAITING_FOR_AGENTS,
                lambda p: (p.status.attempt, p.status.run_start, p.status.parent) == (2, None, 1),
            ),
        )
    ),
    *(
        Case(
            f"a script {name}",
            world(
                replace(
                    job(NEW_STATUS, **KINDS["script with a directory"]),
                    has_explicit_run=has_explicit_run,
                ),
                PODS,
                {0: quiesced_report(0, 0, run=run), 1: quiesced_report(1, 0)},
            ),
            reason,
            check,
        )
        for name, has_explicit_run, run, reason, check in (
            (
                "leaves an unfinished run, and says how to continue it",
                False,
                UNFINISHED_RUN,
                Reason.STARTING_NEW_RUN,
                lambda p: p.status.parent is None and "fork tiny team/tiny-a1 --step 8.a1" in str(p.status.warnings),
            ),
            ("leaves a completed run", False, COMPLETED_RUN, Reason.STARTING_NEW_RUN, lambda p: not p.status.warnings),
            ("continues a named run", True, UNFINISHED_RUN, Reason.WAITING_FOR_AGENTS, lambda p: p.status.parent == 1),
            (
                "continues its own run after its status was deleted",
                False,
                run_state(0, manifests=(checkpoint(8),)),
                Reason.WAITING_FOR_AGENTS,
                lambda p: p.status.parent == 1,
            ),
        )
    ),
    Case(
        "a script continues the run that it takes over",
        world(
            job(NEW_STATUS, take_over="old", **KINDS["script with a directory"]),
            PODS,
            {
                0: quiesced_report(
                    0, 0, run=run_state(0, owner=Owner(uid="old", cluster="other"), manifests=(checkpoint(8),))
                ),
                1: quiesced_report(1, 0),
            },
        ),
        Reason.WAITING_FOR_AGENTS,
        lambda p: p.status.parent == 1,
    ),
    Case(
        "checkpoints of another model",
        world(
            job(NEW_STATUS),
            PODS,
            {
                0: quiesced_report(
                    0,
                    0,
                    run=run_state(
                        0, manifests=(checkpoint(8),), attempts=(Attempt(attempt=1),), compatibility_key="other"
                    ),
                ),
                1: quiesced_report(1, 0),
            },
        ),
        Reason.CHECKPOINT_INCOMPATIBLE,
        lambda p: p.status.state is State.FAILED and '"other" is malformed' in p.message,
    ),
    Case(
        "a check failed in a pod",
        world(
            job(NUMBERED),
            PODS,
            {
                0: quiesced_report(0, 1),
                1: quiesced_report(
                    1,
                    1,
                    preflight=Preflight(
                        findings=(
                            PreflightProblem(
                                code="Interface", message="ib0 does not exist", remedy="there are eth0, lo"
                            ),
                        )
                    ),
                ),
            },
        ),
        Reason.PREFLIGHT_FAILED,
        all_of(message_contains("pod tiny-1-", "eth0"), runs()),
    ),
    Case(
        "preflight is still running",
        world(job(NUMBERED), PODS, {0: quiesced_report(0, 1), 1: quiesced_report(1, 1, preflight=None)}),
        Reason.PREPARING_PODS,
        runs(),
    ),
    Case(
        "ranks do not start before the run is claimed",
        world(
            job(NUMBERED),
            PODS,
            {0: quiesced_report(0, 1, run=run_state(1, claimed_attempt=0)), 1: quiesced_report(1, 1)},
        ),
        Reason.PREPARING_PODS,
        runs(),
    ),
    Case(
        "ranks do not start with an outdated scan of the run",
        world(
            job(NUMBERED),
            PODS,
            {0: quiesced_report(0, 1, run=run_state(1, scanned_attempt=0)), 1: quiesced_report(1, 1)},
        ),
        Reason.PREPARING_PODS,
        runs(),
    ),
    Case(
        "a new run starts at step 0",
        world(job(NUMBERED), PODS, {0: quiesced_report(0, 1), 1: quiesced_report(1, 1)}),
        Reason.STARTED,
        all_of(from_zero, runs(0, 1), attempt(1, True, State.STARTING), lambda p: p.urgent),
    ),
    Case(
        "a resubmitted job resumes its run",
        world(
            job(
                status(
                    State.PENDING,
                    4,
                    False,
                    parent=3,
                    lineage=(
                        Attempt(attempt=1),
                        Attempt(attempt=3, parent=1, restored=CheckpointId(step=8, attempt=1), run_id="earlier"),
                    ),
                )
            ),
            PODS,
            {
                0: quiesced_report(0, 4, run=run_state(4, manifests=(checkpoint(16, 3), checkpoint(8, 1)))),
                1: quiesced_report(1, 4),
            },
        ),
        Reason.RESTORING,
        all_of(restores(16, 3, "Store", "Store"), lambda p: p.status.lineage[-1].run_id == "earlier"),
    ),
    Case(
        "a custom script starts without checkpoint storage",
        world(
            job(NUMBERED, command=["python", "x.py"]),
            PODS,
            {0: quiesced_report(0, 1, run=None), 1: quiesced_report(1, 1)},
        ),
        Reason.STARTED,
        all_of(from_zero, runs(0, 1), lambda p: p.status.step is None),
    ),
    Case(
        "a custom script restores a managed checkpoint",
        world(
            job(
                restarting(),
                command=["python", "x.py"],
                checkpoint={"path": "s3://ckpt/a"},
            ),
            PODS,
            {
                0: quiesced_report(0, 2, local_checkpoints=(checkpoint(20),)),
                1: quiesced_report(1, 2, local_checkpoints=(checkpoint(20),)),
            },
        ),
        Reason.RESTORING,
        restores(20, 1, "Memory", "Memory"),
    ),
    Case(
        "a snapshot leaves the status when all pods are gone",
        world(
            job(
                status(
                    State.FAILED,
                    reason="CrashLoop",
                    completion_time="2026-11-30T11:59:00Z",
                    last_committed=committed(16),
                    last_checkpoint=MEMORY_20,
                )
            )
        ),
        Reason.CRASH_LOOP,
        lambda p: p.status.last_checkpoint == committed(16),
    ),
    Case(
        "a snapshot leaves the status when one shard is lost",
        world(
            job(restarting(last_committed=committed(16), last_checkpoint=MEMORY_20)),
            PODS,
            {
                0: quiesced_report(
                    0, 2, local_checkpoints=(checkpoint(20),), run=run_state(2, manifests=(checkpoint(16),))
                ),
                1: quiesced_report(1, 2),
            },
        ),
        Reason.RESTORING,
        lambda p: p.status.last_checkpoint == committed(16),
    ),
    Case(
        "a complete snapshot stays in the status",
        world(
            job(restarting(last_committed=committed(16), last_checkpoint=MEMORY_20)),
            PODS,
            {
                0: quiesced_report(
                    0, 2, local_checkpoints=(checkpoint(20),), run=run_state(2, manifests=(checkpoint(16),))
                ),
                1: quiesced_report(1, 2, local_checkpoints=(checkpoint(20),)),
            },
        ),
        Reason.RESTORING,
        lambda p: p.status.last_checkpoint == MEMORY_20,
    ),
    Case(
        "a custom script gets its attempt number immediately",
        world(job(NEW_STATUS, command=["python", "x.py"]), PODS, {}),
        Reason.WAITING_FOR_AGENTS,
        attempt(1, False, State.PENDING),
    ),
)
