"""Planner test cases for operator reinstallation, log rules, manual restarts and manual node exclusion."""

from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import LogObservation
from ciuic_operator.model.plan import CreatePod, EmitEvent
from ciuic_operator.model.revision import compute_revision
from ciuic_operator.model.world import World
from tests.support.builders import (
    PODS,
    State,
    job,
    pod,
    quiesced_report,
    replace,
    restarting,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import (
    COLLECTED,
    HEALTHY,
    HOUR_AGO,
    JUST_NOW,
    LONG_AGO,
    MISMATCHED_PODS,
    MISSING_LINE,
    NUMBERED,
    ONE_DEAD,
    RECURRING_RULE,
    Case,
    all_of,
    attempt,
    deletes,
    disconnect_agent,
    exclude_nodes,
    log_rule_world,
    message_contains,
    no_action,
    only_warns,
    request_restart,
    second_attempt_reports,
)


def with_changed_pattern(base: World) -> World:
    """Change the log rule's pattern in the spec while the agents still report the old one."""
    original = base.job.watchdog_config
    rules = tuple(rule.model_copy(update={"pattern": "^boom!$"}) for rule in original.log_rules)
    watchdog = original.model_copy(update={"log_rules": rules})
    return replace(base, job=replace(base.job, spec=base.job.spec.model_copy(update={"watchdog": watchdog})))


def with_edited_image(base: World) -> World:
    recorded = base.job.status.model_copy(update={"revision": compute_revision(base.job.spec, 1)})
    spec = base.job.spec.model_copy(update={"image": "other"})
    return replace(base, job=replace(base.job, status=recorded, spec=spec, revision=compute_revision(spec, 2)))


CASES: tuple[Case, ...] = (
    # Edits
    Case(
        "an edit stops the ranks before any pod is deleted",
        with_edited_image(HEALTHY),
        Reason.UPDATING,
        all_of(no_action, message_contains("the change to image")),
    ),
    Case("an edit retries a failed job", with_edited_image(world(job(status(State.FAILED)))), Reason.RESUMED),
    # Another operator installation
    Case(
        "pods of another installation keep training",
        world(job(status()), MISMATCHED_PODS, {}),
        Reason.TRAINING,
        no_action,
    ),
    Case(
        "pods of another installation are replaced at the next restart",
        world(job(restarting()), (pod(0, server_identity="wss://there#1"), pod(1)), {1: quiesced_report(1, 2)}),
        Reason.CREATING_PODS,
        deletes("tiny-0-0"),
    ),
    # Log rules
    Case(
        "a matching line restarts the job",
        log_rule_world(
            {"name": "boom", "pattern": "boom"}, {1: LogObservation(name="boom", rank=1, line="boom!", **JUST_NOW)}
        ),
        Reason.LOG_RULE_TRIGGERED,
        all_of(
            attempt(2, False, State.RESTARTING),
            message_contains("Rank 1 triggered log rule boom: boom! Restart 1 of 6. Location: rank 1, pod tiny-1-1"),
            lambda p: p.status.restarts.software == 1,
        ),
    ),
    Case(
        "a match of an outdated pattern is ignored",
        with_changed_pattern(
            log_rule_world({"name": "boom", "pattern": "boom"}, {1: LogObservation(name="boom", rank=1, **JUST_NOW)})
        ),
        Reason.TRAINING,
        no_action,
    ),
    Case(
        "action Fail fails the job",
        log_rule_world(
            {"name": "boom", "pattern": "boom", "action": "Fail"},
            {0: LogObservation(name="boom", line="boom!", **JUST_NOW)},
        ),
        Reason.LOG_RULE_TRIGGERED,
        all_of(attempt(1, True, State.FAILED), message_contains("the rule's action is Fail")),
    ),
    Case(
        "action Fail takes precedence over a rank failure",
        log_rule_world(
            {"name": "boom", "pattern": "boom", "action": "Fail"},
            {1: LogObservation(name="boom", rank=1, line="boom!", **JUST_NOW)},
            exit_code=1,
        ),
        Reason.LOG_RULE_TRIGGERED,
        attempt(1, True, State.FAILED),
    ),
    Case(
        "action Fail is ignored when a pod is lost",
        replace(
            log_rule_world(
                {"name": "boom", "pattern": "boom", "action": "Fail"},
                {0: LogObservation(name="boom", rank=0, line="boom!", **JUST_NOW)},
            ),
            pods=PODS[:1],
        ),
        Reason.POD_DELETED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "action Fail is ignored when the rank exited successfully",
        log_rule_world(
            {"name": "boom", "pattern": "boom", "action": "Fail"},
            {1: LogObservation(name="boom", rank=1, line="boom!", **JUST_NOW)},
            exit_code=0,
        ),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Case(
        "action Notify only warns",
        log_rule_world(
            {"name": "boom", "pattern": "boom", "action": "Notify"},
            {0: LogObservation(name="boom", line="boom!", **JUST_NOW)},
        ),
        Reason.TRAINING,
        all_of(attempt(1, True, State.RUNNING), only_warns),
    ),
    Case(
        "an invalid pattern does not count as triggered",
        log_rule_world({"name": "boom", "pattern": "boom!{,3}"}, {}),
        Reason.TRAINING,
        lambda p: no_action(p) and not p.status.warnings,
    ),
    Case(
        "mode Notify only warns about a match",
        log_rule_world(
            {"name": "boom", "pattern": "boom"},
            {0: LogObservation(name="boom", line="boom!", **JUST_NOW)},
            mode="Notify",
        ),
        Reason.TRAINING,
        all_of(attempt(1, True, State.RUNNING), only_warns),
    ),
    Case(
        "a built-in rule is ignored while the rank makes progress",
        log_rule_world(None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)}),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Case(
        "a built-in rule requests diagnostics when the rank stalls",
        log_rule_world(
            None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)}, stalled_seconds=25.0
        ),
        Reason.NO_PROGRESS,
        all_of(attempt(1, True, State.RUNNING), message_contains("CUDA error", "Collecting stack traces")),
    ),
    Case(
        "a built-in rule restarts the job after diagnostics",
        log_rule_world(
            None,
            {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)},
            stalled_seconds=25.0,
            **COLLECTED,
        ),
        Reason.LOG_RULE_TRIGGERED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "output during diagnostics does not cancel the restart",
        log_rule_world(
            None,
            {
                0: LogObservation(
                    name="cuda-fatal",
                    line="CUDA error",
                    watched_seconds=99.0,
                    seen_seconds_ago=41.0,
                    first_seconds_ago=41.0,
                )
            },
            no_output_seconds=(20.0, 20.0),
            **COLLECTED,
        ),
        Reason.LOG_RULE_TRIGGERED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "a built-in rule is ignored if progress followed the match",
        log_rule_world(
            None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **HOUR_AGO)}, stalled_seconds=25.0
        ),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Case(
        "a built-in rule restarts a script whose output stopped",
        log_rule_world(
            None,
            {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)},
            no_output_seconds=(24.0, 21.0),
            **COLLECTED,
        ),
        Reason.LOG_RULE_TRIGGERED,
        attempt(2, False, State.RESTARTING),
    ),
    Case(
        "a built-in rule is ignored while another rank prints",
        log_rule_world(
            None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)}, no_output_seconds=(24.0, 5.0)
        ),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Case(
        "a built-in rule is ignored if output followed the match",
        log_rule_world(
            None,
            {0: LogObservation(name="cuda-fatal", line="CUDA error", **HOUR_AGO)},
            no_output_seconds=(3600.0, 200.0),
        ),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Case(
        "a missing line requests diagnostics",
        log_rule_world(RECURRING_RULE, {0: MISSING_LINE, 1: MISSING_LINE}),
        Reason.NO_PROGRESS,
        all_of(
            attempt(1, True, State.RUNNING),
            message_contains("beats", "within 60 s", "Collecting stack traces"),
            lambda p: {d.diagnostics_request_id for d in p.directives.values()} == {1},
        ),
    ),
    Case(
        "a missing line restarts the job after diagnostics",
        log_rule_world(RECURRING_RULE, {0: MISSING_LINE, 1: MISSING_LINE}, **COLLECTED),
        Reason.LOG_RULE_TRIGGERED,
        all_of(attempt(2, False, State.RESTARTING), lambda p: p.status.diagnostics_request_time is None),
    ),
    Case(
        "an expected line from one rank is enough",
        log_rule_world(
            RECURRING_RULE,
            {0: MISSING_LINE, 1: LogObservation(name="beats", watched_seconds=90.0, seen_seconds_ago=20.0)},
        ),
        Reason.TRAINING,
        no_action,
    ),
    Case(
        "an expected line stops recurring",
        log_rule_world(
            RECURRING_RULE,
            {
                0: LogObservation(name="beats", watched_seconds=900.0, seen_seconds_ago=400.0),
                1: LogObservation(name="beats", watched_seconds=900.0, seen_seconds_ago=310.0),
            },
            **COLLECTED,
        ),
        Reason.LOG_RULE_TRIGGERED,
        message_contains("for more than 300 s", "beats"),
    ),
    Case(
        "no line is expected after the stop pattern",
        log_rule_world(
            RECURRING_RULE, {0: MISSING_LINE, 1: LogObservation(name="beats", watched_seconds=90.0, stopped=True)}
        ),
        Reason.TRAINING,
        no_action,
    ),
    Case(
        "a missing line is ignored while an agent is disconnected",
        disconnect_agent(log_rule_world(RECURRING_RULE, {0: MISSING_LINE, 1: MISSING_LINE}), 1, 7.0),
        Reason.TRAINING,
        no_action,
    ),
    # Manual restarts
    Case(
        "a forced manual restart",
        request_restart(HEALTHY, "2026-11-30T12:00:00Z", force=True),
        Reason.RESTART_REQUESTED,
        all_of(
            attempt(2, False, State.RESTARTING),
            no_action,
            lambda p: (
                p.status.restarts.disruption == 1
                and p.status.failures_without_progress == 0
                and p.status.failure_history[-1].slot is None
            ),
        ),
    ),
    Case(
        "a manual restart without the watchdog",
        request_restart(
            world(job(status(), watchdog=False), PODS, {0: training_report(0), 1: training_report(1)}), "again"
        ),
        Reason.SAVING_CHECKPOINT,
        attempt(1, True, State.RUNNING),
    ),
    Case(
        "a restart request is handled only once",
        request_restart(
            world(job(status(handled_restart_request="again")), PODS, {0: training_report(0), 1: training_report(1)}),
            "again",
        ),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Case(
        "a pending start satisfies a restart request",
        request_restart(world(job(restarting()), PODS, second_attempt_reports()), "again"),
        Reason.NO_CHECKPOINT_YET,
        all_of(attempt(2, True, State.RESTARTING), lambda p: p.status.handled_restart_request == "again"),
    ),
    Case(
        "a failure takes precedence over a restart request",
        request_restart(world(job(status()), PODS, ONE_DEAD), "again"),
        Reason.RANK_KILLED,
        attempt(2, False, State.RESTARTING),
    ),
    # Manual node exclusion
    Case(
        "a pod on an excluded node keeps training while its replacement starts",
        exclude_nodes(HEALTHY, "node1"),
        Reason.TRAINING,
        lambda plan: [type(action) for action in plan.actions] == [CreatePod, EmitEvent],
    ),
    Case(
        "a pod on an excluded node is replaced at the next restart",
        exclude_nodes(world(job(restarting()), PODS, second_attempt_reports()), "node1"),
        Reason.CREATING_PODS,
        all_of(deletes("tiny-1-1"), message_contains("excluded nodes: node1"), attempt(2, False, State.RESTARTING)),
    ),
    Case(
        "an unscheduled pod is recreated when exclusions change",
        world(job(NUMBERED), (pod(0), pod(1, node=None, phase="Pending", excluded_nodes=("node7",)))),
        Reason.CREATING_PODS,
        all_of(deletes("tiny-1-1"), message_contains("excluded nodes: none")),
    ),
    Case(
        "the Unschedulable message lists excluded nodes",
        exclude_nodes(
            world(
                job(NUMBERED),
                (pod(0), pod(1, node=None, phase="Pending", unschedulable="0/2 nodes", excluded_nodes=("node7",))),
            ),
            "node7",
        ),
        Reason.UNSCHEDULABLE,
        message_contains("0/2 nodes", "excluded nodes: node7"),
    ),
)
