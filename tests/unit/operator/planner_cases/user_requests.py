"""Planner test cases for operator reinstallation, log rules, manual restarts and manual node exclusion."""

from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import LogObservation
from ciuic_operator.core.model import World
from tests.support.builders import PODS, State, job, pod, quiet, replace, restarting, status, trains, world
from tests.unit.operator.planner_cases.fixtures import (
    BEATS,
    COLLECTED,
    ELSEWHERE,
    HEALTHY,
    HOUR_AGO,
    JUST_NOW,
    LONG_AGO,
    NUMBERED,
    ONE_DEAD,
    WAITED_FOR,
    Row,
    asked_for,
    attempt,
    avoiding,
    deletes,
    every,
    in_two,
    no_action,
    no_restart_but_told,
    printed,
    says,
    silent,
)


def in_old_words(of: World) -> World:
    """Change the log rule's pattern in the spec while the agents still report the old one."""
    watching = of.job.watching
    rules = tuple(rule.model_copy(update={"pattern": "^boom!$"}) for rule in watching.log_rules)
    watchdog = watching.model_copy(update={"log_rules": rules})
    return replace(of, job=replace(of.job, spec=of.job.spec.model_copy(update={"watchdog": watchdog})))


ROWS: tuple[Row, ...] = (
    # Another operator installation
    Row(
        "pods of another installation keep training",
        world(job(status()), ELSEWHERE, {}),
        Reason.TRAINING,
        no_action,
    ),
    Row(
        "pods of another installation are replaced at the next restart",
        world(job(restarting()), (pod(0, hub="wss://there#1"), pod(1)), {1: quiet(1, 2)}),
        Reason.CREATING_PODS,
        deletes("tiny-0-0"),
    ),
    # Log rules
    Row(
        "a matching line restarts the job",
        printed(
            {"name": "boom", "pattern": "boom"}, {1: LogObservation(name="boom", rank=1, line="boom!", **JUST_NOW)}
        ),
        Reason.LOG_RULE_TRIGGERED,
        every(
            attempt(2, False, State.RESTARTING),
            says("rank 1 (slot 1, pod tiny-1-1, node node1) printed what log rule boom looks for: boom!"),
            lambda p: (
                p.status.restarts.software == 1 and p.status.failure_history[-1].fingerprint == "LogRuleTriggered/boom"
            ),
        ),
    ),
    Row(
        "a match from an agent that reports no pattern",
        printed({"name": "boom", "pattern": "boom"}, {1: LogObservation(name="boom", rank=1, **JUST_NOW)}, old=True),
        Reason.LOG_RULE_TRIGGERED,
        attempt(2, False, State.RESTARTING),
    ),
    Row(
        "a match of an outdated pattern is ignored",
        in_old_words(
            printed({"name": "boom", "pattern": "boom"}, {1: LogObservation(name="boom", rank=1, **JUST_NOW)})
        ),
        Reason.TRAINING,
        no_action,
    ),
    Row(
        "action Fail fails the job",
        printed(
            {"name": "boom", "pattern": "boom", "action": "Fail"},
            {0: LogObservation(name="boom", line="boom!", **JUST_NOW)},
        ),
        Reason.LOG_RULE_TRIGGERED,
        every(attempt(1, True, State.FAILED), says("the rule's action is Fail")),
    ),
    Row(
        "action Fail takes precedence over a rank failure",
        printed(
            {"name": "boom", "pattern": "boom", "action": "Fail"},
            {1: LogObservation(name="boom", rank=1, line="boom!", **JUST_NOW)},
            exit_code=1,
        ),
        Reason.LOG_RULE_TRIGGERED,
        attempt(1, True, State.FAILED),
    ),
    Row(
        "action Fail is ignored when a pod is lost",
        replace(
            printed(
                {"name": "boom", "pattern": "boom", "action": "Fail"},
                {0: LogObservation(name="boom", rank=0, line="boom!", **JUST_NOW)},
            ),
            pods=PODS[:1],
        ),
        Reason.POD_DELETED,
        attempt(2, False, State.RESTARTING),
    ),
    Row(
        "action Fail is ignored when the rank exited successfully",
        printed(
            {"name": "boom", "pattern": "boom", "action": "Fail"},
            {1: LogObservation(name="boom", rank=1, line="boom!", **JUST_NOW)},
            exit_code=0,
        ),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Row(
        "action Notify only warns",
        printed(
            {"name": "boom", "pattern": "boom", "action": "Notify"},
            {0: LogObservation(name="boom", line="boom!", **JUST_NOW)},
        ),
        Reason.TRAINING,
        every(attempt(1, True, State.RUNNING), no_restart_but_told),
    ),
    Row(
        "an invalid pattern is reported and ignored",
        printed({"name": "boom", "pattern": "boom!{,3}"}, {}),
        Reason.TRAINING,
        no_restart_but_told,
    ),
    Row(
        "mode Notify only warns about a match",
        printed(
            {"name": "boom", "pattern": "boom"},
            {0: LogObservation(name="boom", line="boom!", **JUST_NOW)},
            mode="Notify",
        ),
        Reason.TRAINING,
        every(attempt(1, True, State.RUNNING), no_restart_but_told),
    ),
    Row(
        "a built-in rule is ignored while the rank makes progress",
        printed(None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)}),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Row(
        "a built-in rule requests diagnostics when the rank stalls",
        printed(None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)}, unmoved_seconds=25.0),
        Reason.STALLED,
        every(attempt(1, True, State.RUNNING), says("CUDA error", "Collecting stack traces")),
    ),
    Row(
        "a built-in rule restarts the job after diagnostics",
        printed(
            None,
            {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)},
            unmoved_seconds=25.0,
            **COLLECTED,
        ),
        Reason.LOG_RULE_TRIGGERED,
        attempt(2, False, State.RESTARTING),
    ),
    Row(
        "output during diagnostics does not cancel the restart",
        printed(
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
            silent_seconds=(20.0, 20.0),
            **COLLECTED,
        ),
        Reason.LOG_RULE_TRIGGERED,
        attempt(2, False, State.RESTARTING),
    ),
    Row(
        "a built-in rule is ignored if progress followed the match",
        printed(None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **HOUR_AGO)}, unmoved_seconds=25.0),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Row(
        "a built-in rule restarts a script whose output stopped",
        printed(
            None,
            {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)},
            silent_seconds=(24.0, 21.0),
            **COLLECTED,
        ),
        Reason.LOG_RULE_TRIGGERED,
        attempt(2, False, State.RESTARTING),
    ),
    Row(
        "a built-in rule is ignored while another rank prints",
        printed(
            None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)}, silent_seconds=(24.0, 5.0)
        ),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Row(
        "a built-in rule is ignored if output followed the match",
        printed(
            None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **HOUR_AGO)}, silent_seconds=(3600.0, 200.0)
        ),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Row(
        "a missing line requests diagnostics",
        printed(BEATS, {0: WAITED_FOR, 1: WAITED_FOR}),
        Reason.STALLED,
        every(
            attempt(1, True, State.RUNNING),
            says("beats", "within 60 s", "Collecting stack traces"),
            lambda p: {d.diagnostics_request_id for d in p.directives.values()} == {1},
        ),
    ),
    Row(
        "a missing line restarts the job after diagnostics",
        printed(BEATS, {0: WAITED_FOR, 1: WAITED_FOR}, **COLLECTED),
        Reason.LOG_RULE_TRIGGERED,
        every(attempt(2, False, State.RESTARTING), lambda p: p.status.diagnostics_request_time is None),
    ),
    Row(
        "an expected line from one rank is enough",
        printed(BEATS, {0: WAITED_FOR, 1: LogObservation(name="beats", watched_seconds=90.0, seen_seconds_ago=20.0)}),
        Reason.TRAINING,
        no_action,
    ),
    Row(
        "an expected line stops recurring",
        printed(
            BEATS,
            {
                0: LogObservation(name="beats", watched_seconds=900.0, seen_seconds_ago=400.0),
                1: LogObservation(name="beats", watched_seconds=900.0, seen_seconds_ago=310.0),
            },
            **COLLECTED,
        ),
        Reason.LOG_RULE_TRIGGERED,
        says("for more than 300 s", "beats"),
    ),
    Row(
        "no line is expected after the stop pattern",
        printed(BEATS, {0: WAITED_FOR, 1: LogObservation(name="beats", watched_seconds=90.0, stopped=True)}),
        Reason.TRAINING,
        no_action,
    ),
    Row(
        "a missing line is ignored while an agent is disconnected",
        silent(printed(BEATS, {0: WAITED_FOR, 1: WAITED_FOR}), 1, 7.0),
        Reason.TRAINING,
        no_action,
    ),
    # Manual restarts
    Row(
        "a manual restart",
        asked_for(HEALTHY, "2026-11-30T12:00:00Z"),
        Reason.RESTART_REQUESTED,
        every(
            attempt(2, False, State.RESTARTING),
            no_action,
            lambda p: (
                p.status.restarts.disruption == 1
                and p.status.budget is None
                and p.status.failure_history[-1].slot is None
            ),
        ),
    ),
    Row(
        "a manual restart without the watchdog",
        asked_for(world(job(status(), watchdog=False), PODS, {0: trains(0), 1: trains(1)}), "again"),
        Reason.RESTART_REQUESTED,
        attempt(2, False, State.RESTARTING),
    ),
    Row(
        "a restart request is handled only once",
        asked_for(world(job(status(handled_restart_request="again")), PODS, {0: trains(0), 1: trains(1)}), "again"),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Row(
        "a pending start satisfies a restart request",
        asked_for(world(job(restarting()), PODS, in_two()), "again"),
        Reason.NO_CHECKPOINT_YET,
        every(attempt(2, True, State.RESTARTING), lambda p: p.status.handled_restart_request == "again"),
    ),
    Row(
        "a failure takes precedence over a restart request",
        asked_for(world(job(status()), PODS, ONE_DEAD), "again"),
        Reason.RANK_KILLED,
        attempt(2, False, State.RESTARTING),
    ),
    # Manual node exclusion
    Row(
        "a pod on an excluded node keeps training",
        avoiding(HEALTHY, "node1"),
        Reason.TRAINING,
        no_action,
    ),
    Row(
        "a pod on an excluded node is replaced at the next restart",
        avoiding(world(job(restarting()), PODS, in_two()), "node1"),
        Reason.CREATING_PODS,
        every(deletes("tiny-1-1"), says("excluded nodes: node1"), attempt(2, False, State.RESTARTING)),
    ),
    Row(
        "an unscheduled pod is recreated when exclusions change",
        world(job(NUMBERED), (pod(0), pod(1, node=None, phase="Pending", avoids=("node7",)))),
        Reason.CREATING_PODS,
        every(deletes("tiny-1-1"), says("excluded nodes: none")),
    ),
    Row(
        "the Unschedulable message lists excluded nodes",
        avoiding(
            world(
                job(NUMBERED),
                (pod(0), pod(1, node=None, phase="Pending", unschedulable="0/2 nodes", avoids=("node7",))),
            ),
            "node7",
        ),
        Reason.UNSCHEDULABLE,
        says("0/2 nodes", "excluded nodes: node7"),
    ),
)
