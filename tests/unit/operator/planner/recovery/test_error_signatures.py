"""Tests from the output and the exit code of a rank to the planner's decision."""

from typing import Any

import pytest
from msgspec.structs import replace as replace_struct

from ciuic_agent.ranks.exit_cause import describe_failure
from ciuic_api.spec.watchdog import Watchdog
from ciuic_api.status.job import Failure
from ciuic_api.wire.messages import GpuUsage, Report
from ciuic_api.wire.preflight import Preflight
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from tests.support.builders import (
    PODS,
    JobStatus,
    State,
    committed,
    exited_report,
    job,
    replace,
    status,
    training_report,
    world,
)
from tests.support.error_texts import ABORT, FULL_GPU, OWN_GPU, make_completion, make_nccl_traceback
from tests.unit.operator.planner.failing_nodes import Job, node


def fail(
    slot: int, lines: list[str], code: int = 1, attempt: int = 1, step: int = 17, age: float = 6.0, **how: Any
) -> Report:
    return exited_report(slot, code, attempt, step, failure=describe_failure(slot, code, lines, age, **how))


def name_peer(slot: int, peer: str, **how: Any) -> Report:
    return fail(slot, make_nccl_traceback(make_completion(peer)), **how)


def decide(*reports: Report, rules: dict[int, str] | None = None, before: JobStatus | None = None) -> Plan:
    base = job(before or status(State.RUNNING))
    entries = [{"codes": [code], "action": action} for code, action in (rules or {}).items()]
    spec = base.spec.model_copy(update={"watchdog": Watchdog.model_validate({"exitCodeRules": entries})})
    nodes = {name: node(name, "gpu") for name in ("node0", "node1")}
    free = {"spare": node("spare", "gpu")}
    return planner.plan(world(replace(base, spec=spec), PODS, dict(enumerate(reports)), nodes=nodes, free_nodes=free))


def get_failure(plan: Plan) -> Failure:
    assert plan.status.last_failure is not None
    return plan.status.last_failure


def test_crash_names_the_innermost_line_of_the_users_code() -> None:
    lines = [
        '  File "/workspace/handled.py", line 1, in <module>',
        "KeyError: 'x'",
        "Traceback (most recent call last):",
        '  File "/workspace/train.py", line 30, in <module>',
        "    main()",
        '  File "/workspace/train.py", line 7, in main',
        '  File "/opt/ciuic/rank/ciuic/hook/patches.py", line 9, in call',
        '  File "/usr/lib/python3.11/functools.py", line 5, in wrapper',
        '  File "/venv/site-packages/transformers/trainer.py", line 400, in train',
        '  File "<string>", line 2, in __init__',
        "TypeError: unexpected keyword",
    ]
    cause = get_failure(decide(fail(0, [f"[rank0]: {line}" for line in lines]), training_report(1))).cause
    assert cause.endswith("The error came from /workspace/train.py:7.")
    assert "came from" not in get_failure(decide(fail(0, lines[:3] + lines[6:]), training_report(1))).cause


def test_flapping_link_excludes_the_peer_that_nccl_names() -> None:
    simulated = Job()
    for attempt, step in ((1, 17), (2, 22)):
        simulated.start_ranks(0)
        reports = name_peer(0, "10.0.0.1", attempt=attempt, step=step), training_report(1, attempt, step)
        failure = get_failure(simulated.plan_at(step, *reports))
    assert simulated.exclusions() == {"node1": True}
    assert (failure.signature, failure.slot, failure.rank, failure.is_verified) == (
        "RdmaRetriesExceeded",
        1,
        None,
        False,
    )
    assert "from node node0 through adapter mlx5_3 to 10.0.0.1 (node node1)" in failure.cause
    assert "link_downed" in (failure.remedy or "")


@pytest.mark.parametrize(
    ("reports", "blamed"),
    [
        ((name_peer(0, "11.0.4.2"), training_report(1, preflight=Preflight(addresses=("11.0.4.2",)))), "node1"),
        ((name_peer(0, "192.0.2.9"), training_report(1)), None),
        ((name_peer(0, "10.0.0.1"), name_peer(1, "10.0.0.0")), None),
        ((fail(0, [ABORT]), training_report(1)), None),
        ((fail(0, ["RuntimeError: Connection closed by peer [10.0.0.1]:5"]), training_report(1)), "node1"),
        ((fail(0, ["RuntimeError: Connection reset by peer"]), fail(1, ["KeyError: 'x'"], age=1.0)), "node1"),
    ],
    ids=["second network", "not a pod", "each other", "no peer", "gloo", "slow exit of the cause"],
)
def test_reporter_of_a_communication_error_is_not_blamed(reports: tuple[Report, ...], blamed: str | None) -> None:
    assert get_failure(decide(*reports)).node == blamed


@pytest.mark.parametrize("is_free", [False, True])
def test_node_error_says_when_no_other_node_is_free(is_free: bool) -> None:
    simulated = Job() if is_free else Job(free=())
    simulated.start_ranks(0)
    failed = fail(1, ["RuntimeError: Error 802: system not yet initialized"])
    failure = get_failure(simulated.plan_at(17, training_report(0), failed))
    assert failure.cause.count("No other node is free.") == (0 if is_free else 1)


def test_announced_abort_restarts_before_the_rank_exits() -> None:
    aborting = training_report(0, failure=describe_failure(0, None, [ABORT], 1.0))
    failure = get_failure(decide(aborting, training_report(1)))
    assert failure.signature == "NcclNetworkError" and "Rank 0 has announced its abort." in failure.cause


@pytest.mark.parametrize(
    ("text", "idle_gib", "excluded", "is_verified"),
    [
        (FULL_GPU, [0, 78], True, True),
        (FULL_GPU, [], True, False),
        (FULL_GPU, [0, 0], False, False),
        (OWN_GPU, [], False, False),
    ],
)
def test_only_foreign_gpu_memory_excludes_a_node(
    text: str, idle_gib: list[int], excluded: bool, is_verified: bool
) -> None:
    simulated = Job()
    idle = [GpuUsage(used_bytes=used << 30, total_bytes=80 << 30) for used in idle_gib]
    for attempt, step in ((1, 17), (2, 22)):
        simulated.start_ranks(0)
        failed = fail(1, [text], attempt=attempt, step=step, idle_gpus=idle)
        failure = get_failure(simulated.plan_at(step, training_report(0, attempt, step), failed))
        if simulated.exclusions():
            break
    assert (bool(simulated.exclusions()), failure.is_verified) == (excluded, is_verified)


@pytest.mark.parametrize(
    ("code", "rule", "state"), [(3, 3, State.FAILED), (-6, 134, State.FAILED), (4, 3, State.RESTARTING)]
)
def test_rule_fails_the_job_for_its_exit_code(code: int, rule: int, state: State) -> None:
    assert decide(training_report(0), fail(1, [], code), rules={rule: "Fail"}).status.state is state


def test_rule_for_another_node_does_not_apply_to_a_victim() -> None:
    rules = {3: "RestartOnAnotherNode"}
    failure = get_failure(decide(training_report(0), fail(1, [], 3), rules=rules))
    assert (failure.signature, failure.node, failure.is_verified) == ("OtherNodeRequested", "node1", False)
    assert get_failure(decide(training_report(0), fail(1, [ABORT], 3), rules=rules)).node is None


@pytest.mark.parametrize(("progress", "counted"), [(0, [False] * 3 + [True]), (1, [False] * 12)])
def test_uncounted_restarts_are_bounded_without_progress(progress: int, counted: list[bool]) -> None:
    current = status(State.RUNNING)
    results = []
    for attempt in range(1, len(counted) + 1):
        step = 17 + attempt * progress
        current = current.model_copy(update={"last_committed": committed(step, attempt)})
        reports = training_report(0, attempt, step), fail(1, [], 3, attempt, step)
        plan = decide(*reports, rules={3: "RestartWithoutCounting"}, before=current)
        results.append(get_failure(plan).counts_toward_limit)
        current = plan.status.model_copy(update={"ranks_started": True, "state": State.RUNNING})
    assert results == counted and not current.excluded_nodes


def exit_megatron(slot: int, code: int, signature: str, age: float = 6.0) -> Report:
    failure = replace_struct(describe_failure(slot, code, [], age), signature=signature)
    return exited_report(slot, code, failure=failure)


def test_megatron_rerun_waits_for_the_suspect_pod() -> None:
    first = exit_megatron(0, 16, "MegatronRerunRequested")
    assert decide(first, training_report(1)).status.last_failure is None
    failure = get_failure(decide(first, exit_megatron(1, 16, "MegatronSuspectsGpu", age=1.0)))
    assert (failure.signature, failure.node) == ("MegatronSuspectsGpu", "node1")


def test_code_17_fails_only_megatron_and_only_without_a_rule() -> None:
    invalid = training_report(0), exit_megatron(1, 17, "MegatronResultInvalid")
    assert decide(*invalid).status.state is State.FAILED
    assert decide(*invalid, rules={17: "Restart"}).status.state is State.RESTARTING
    assert decide(training_report(0), fail(1, [], 17)).status.state is State.RESTARTING


def test_missing_package_may_be_in_an_extra() -> None:
    plan = decide(fail(0, ["ModuleNotFoundError: No module named 'loguru'"]), training_report(1))
    assert "--extra NAME" in str(plan.status)
