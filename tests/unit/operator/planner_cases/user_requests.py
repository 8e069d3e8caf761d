"""What people and their rules ask for: another installation, log rules, restarts, nodes to be avoided. Rows of test_planner."""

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
    """Agents have not heard of the rule's new pattern yet."""
    watching = of.job.watching
    rules = tuple(rule.model_copy(update={"pattern": "^boom!$"}) for rule in watching.log_rules)
    watchdog = watching.model_copy(update={"log_rules": rules})
    return replace(of, job=replace(of.job, spec=of.job.spec.model_copy(update={"watchdog": watchdog})))


ROWS: tuple[Row, ...] = (
    # the operator was installed in another place
    Row(
        "pods of another installation train on",
        world(job(status()), ELSEWHERE, {}),
        Reason.TRAINING,
        no_action,
    ),
    Row(
        "and are replaced where the attempt is a new one anyway",
        world(job(restarting()), (pod(0, hub="wss://there#1"), pod(1)), {1: quiet(1, 2)}),
        Reason.CREATING_PODS,
        deletes("tiny-0-0"),
    ),
    # what ranks print
    Row(
        "a line that a rule is about",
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
        "a line, by an agent of the version before",
        printed({"name": "boom", "pattern": "boom"}, {1: LogObservation(name="boom", rank=1, **JUST_NOW)}, old=True),
        Reason.LOG_RULE_TRIGGERED,
        attempt(2, False, State.RESTARTING),
    ),
    Row(
        "a line that the rule was about before it was changed",
        in_old_words(
            printed({"name": "boom", "pattern": "boom"}, {1: LogObservation(name="boom", rank=1, **JUST_NOW)})
        ),
        Reason.TRAINING,
        no_action,
    ),
    Row(
        "one after which a restart helps nobody",
        printed(
            {"name": "boom", "pattern": "boom", "action": "Fail"},
            {0: LogObservation(name="boom", line="boom!", **JUST_NOW)},
        ),
        Reason.LOG_RULE_TRIGGERED,
        every(attempt(1, True, State.FAILED), says("the action of the rule is Fail")),
    ),
    Row(
        "also where the rank ended right after it",
        printed(
            {"name": "boom", "pattern": "boom", "action": "Fail"},
            {1: LogObservation(name="boom", rank=1, line="boom!", **JUST_NOW)},
            exit_code=1,
        ),
        Reason.LOG_RULE_TRIGGERED,
        attempt(1, True, State.FAILED),
    ),
    Row(
        "but not where a pod is gone, of which its peers may say anything",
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
        "but not where it ended well",
        printed(
            {"name": "boom", "pattern": "boom", "action": "Fail"},
            {1: LogObservation(name="boom", rank=1, line="boom!", **JUST_NOW)},
            exit_code=0,
        ),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Row(
        "one that is only told",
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
        "in mode Notify nothing is restarted for a line",
        printed(
            {"name": "boom", "pattern": "boom"},
            {0: LogObservation(name="boom", line="boom!", **JUST_NOW)},
            mode="Notify",
        ),
        Reason.TRAINING,
        every(attempt(1, True, State.RUNNING), no_restart_but_told),
    ),
    Row(
        "a shipped rule is not followed while the rank moves on",
        printed(None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)}),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Row(
        "and is when it stands still: stacks first",
        printed(None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)}, unmoved_seconds=25.0),
        Reason.STALLED,
        every(attempt(1, True, State.RUNNING), says("CUDA error", "stacks are being collected")),
    ),
    Row(
        "and then a restart",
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
        "also when something was printed just as stacks were collected",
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
        "but not when it went on after the line, and waits for something since",
        printed(None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **HOUR_AGO)}, unmoved_seconds=25.0),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Row(
        "and when it only prints, and printed nothing more",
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
        "but not while another rank prints for all",
        printed(
            None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **LONG_AGO)}, silent_seconds=(24.0, 5.0)
        ),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Row(
        "nor when one has printed since, as once in some minutes",
        printed(
            None, {0: LogObservation(name="cuda-fatal", line="CUDA error", **HOUR_AGO)}, silent_seconds=(3600.0, 200.0)
        ),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Row(
        "a line that does not come: stacks first",
        printed(BEATS, {0: WAITED_FOR, 1: WAITED_FOR}),
        Reason.STALLED,
        every(
            attempt(1, True, State.RUNNING),
            says("beats", "within 60 s", "stacks are being collected"),
            lambda p: {d.diagnostics_request_id for d in p.directives.values()} == {1},
        ),
    ),
    Row(
        "and a restart when they are there",
        printed(BEATS, {0: WAITED_FOR, 1: WAITED_FOR}, **COLLECTED),
        Reason.LOG_RULE_TRIGGERED,
        every(attempt(2, False, State.RESTARTING), lambda p: p.status.diagnostics_request_time is None),
    ),
    Row(
        "one rank that prints it speaks for all",
        printed(BEATS, {0: WAITED_FOR, 1: LogObservation(name="beats", watched_seconds=90.0, seen_seconds_ago=20.0)}),
        Reason.TRAINING,
        no_action,
    ),
    Row(
        "until none has for too long",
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
        "after the last line none is waited for",
        printed(BEATS, {0: WAITED_FOR, 1: LogObservation(name="beats", watched_seconds=90.0, stopped=True)}),
        Reason.TRAINING,
        no_action,
    ),
    Row(
        "of a pod that is not heard nobody knows what its ranks print",
        silent(printed(BEATS, {0: WAITED_FOR, 1: WAITED_FOR}), 1, 7.0),
        Reason.TRAINING,
        no_action,
    ),
    # a restart by hand
    Row(
        "a restart that is asked for",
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
        "also without watchdog",
        asked_for(world(job(status(), watchdog=False), PODS, {0: trains(0), 1: trains(1)}), "again"),
        Reason.RESTART_REQUESTED,
        attempt(2, False, State.RESTARTING),
    ),
    Row(
        "once for each time it is asked",
        asked_for(world(job(status(handled_restart_request="again")), PODS, {0: trains(0), 1: trains(1)}), "again"),
        Reason.TRAINING,
        attempt(1, True, State.RUNNING),
    ),
    Row(
        "ranks that do not run are not restarted again when they do",
        asked_for(world(job(restarting()), PODS, in_two()), "again"),
        Reason.NO_CHECKPOINT_YET,
        every(attempt(2, True, State.RESTARTING), lambda p: p.status.handled_restart_request == "again"),
    ),
    Row(
        "a failure at the same time has the word",
        asked_for(world(job(status()), PODS, ONE_DEAD), "again"),
        Reason.RANK_KILLED,
        attempt(2, False, State.RESTARTING),
    ),
    # nodes to be avoided
    Row(
        "a pod on a node to be avoided trains on",
        avoiding(HEALTHY, "node1"),
        Reason.TRAINING,
        no_action,
    ),
    Row(
        "and is replaced when ranks start anew anyhow",
        avoiding(world(job(restarting()), PODS, in_two()), "node1"),
        Reason.CREATING_PODS,
        every(deletes("tiny-1-1"), says("nodes to be avoided: node1"), attempt(2, False, State.RESTARTING)),
    ),
    Row(
        "one that has found no node is made anew for those to be avoided now",
        world(job(NUMBERED), (pod(0), pod(1, node=None, phase="Pending", avoids=("node7",)))),
        Reason.CREATING_PODS,
        every(deletes("tiny-1-1"), says("none any more")),
    ),
    Row(
        "that no other node is left is said",
        avoiding(
            world(
                job(NUMBERED),
                (pod(0), pod(1, node=None, phase="Pending", unschedulable="0/2 nodes", avoids=("node7",))),
            ),
            "node7",
        ),
        Reason.UNSCHEDULABLE,
        says("0/2 nodes", "it keeps off node7"),
    ),
)
