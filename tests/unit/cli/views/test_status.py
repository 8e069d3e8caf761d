"""The output of `kubectl deepseek status` for recorded jobs, rendered without color."""

from datetime import UTC, datetime, timedelta

import pytest

from ciuic.protocol.units import format_duration
from ciuic_api.records import PodRow, RankRow, RankTable
from ciuic_cli.common.console import create_console
from ciuic_cli.views.status import MAX_PODS, format_job_line, render_job, render_job_list, render_progress_line
from deepseekjob.cluster.idle_time import find_unusual_idle_seconds
from deepseekjob.cluster.job_summary import summarize_job
from tests.unit.cli.recordings import NAMES, NOW, load_recording, load_summary
from tests.unit.cli.rendering import render


def test_running_job_shows_progress() -> None:
    text = render(
        load_summary("running", step=43, loss="4.8121", evalLoss="4.9003", tokensPerSecond=2153, etaSeconds=74)
    )
    lines = text.splitlines()
    assert lines[0].startswith("tiny  Running  Training  for ")
    assert lines[1] == "All 2 ranks are training (attempt 1)."
    assert "43 of 120  ━" in text and "35 %  1 min 14 s remaining" in text
    assert "loss 4.8121  ·  eval loss 4.9003  ·  2,153 tokens/s" in text
    assert "attempt      1, from step 0" in text
    assert "next" not in text and "failure" not in text


def test_running_time_excludes_the_time_spent_pending() -> None:
    started, running = ((NOW - timedelta(seconds=seconds)).isoformat() for seconds in (184, 31))
    assert "Running  Training  for 31 s" in render(load_summary("running", startTime=started, stateSince=running))


def test_cropped_view_shows_advice_before_pods() -> None:
    lines = []
    for cropped in (True, False):
        screen = create_console(width=100, color_system=None, force_terminal=False)
        with screen.capture() as capture:
            screen.print(render_job(load_summary("crash-loop"), NOW, cropped=cropped), crop=False)
        text = capture.get()
        lines.append(text.index("next ") < text.index("POD"))
    assert lines == [True, False]


def test_completed_job_shows_its_recovery() -> None:
    text = render(load_summary("complete"), width=140)
    assert "Complete  Completed  took 1 min 7 s" in text
    assert "120 of 120" in text and "100 %" in text and "remaining" not in text
    assert "attempt      2, checkpoint 55 restored" in text
    assert "restarts     1 (1 counted, 0 not counted)" in text
    assert "checkpoints  step 120 (store), " in text
    assert "failure      RankKilled, 30 s ago, recovered in 11 s" in text
    assert "Rank 1 was killed by SIGKILL" in text and "location     rank 1, pod tiny-1-1, node node1" in text
    assert "next" not in text, "nothing is left to do for a complete job"


def test_restarting_job_suggests_diagnostics() -> None:
    text = render(load_summary("restarting"))
    assert "Restarting  RankKilled" in text and "recovered" not in text
    assert "next         kubectl deepseek diagnostics tiny -n cli-rec" in text


def test_waiting_job_says_for_what_and_how_long() -> None:
    wait = {"kind": "Queue", "since": (NOW - timedelta(seconds=90)).isoformat()}
    assert "waiting      1 min 30 s for its turn in a queue" in render(load_summary("restarting", wait=wait))


def test_failed_job_suggests_logs() -> None:
    text = render(load_summary("crash-loop"))
    assert "crashing  Failed  CrashLoop  took 20 s" in text
    assert "failure      RankFailed, " in text
    assert text.splitlines()[-1] == "next         kubectl deepseek logs crashing -n cli-rec --rank failed --tail 40"


def test_rank_output_is_not_treated_as_markup() -> None:
    message = "[rank1]: ValueError: [/b] is no :fire: [/usr/lib/x.py]"
    body = load_recording("crash-loop")["job"]
    body["status"]["problem"]["cause"] = message
    assert message in render(summarize_job(body, []), width=200)


def test_status_and_list_show_the_whole_cause_first_in_a_narrow_terminal() -> None:
    error = "ModuleNotFoundError: No module named 'flash_attn'."
    problem = {"reason": "CrashLoop", "cause": f"{error} {'More text. ' * 100}", "rank": 1, "remedy": "Install it."}
    job = load_summary("crash-loop", problem=problem)
    lines = render(job, width=80).splitlines()
    assert lines[1].startswith(f"cause        {error}")
    assert lines[lines.index("location     rank 1") + 1] == "remedy       Install it."
    screen = create_console(width=80, color_system=None)
    with screen.capture() as capture:
        screen.print(render_job_list([job, load_summary("running")], datetime.now(UTC)))
    assert f"crashing  {error}" in capture.get() and len(capture.get().splitlines()) < 12


def test_status_of_another_version_is_read_as_far_as_possible() -> None:
    body = load_recording("restarting")["job"]
    body["status"] |= {"newField": 1, "transport": "Pigeon", "warnings": [{"reason": "Incomplete"}]}
    body["status"]["failureHistory"][0] |= {"kind": "NewKind", "newField": 1}
    job = summarize_job(body, [])
    assert (job.transport, job.warnings, job.attempt) == (None, (), 2)
    assert job.last_failure is not None and job.last_failure.rank == 1
    assert body["status"]["transport"] == "Pigeon", "the object is not modified"


def test_overhead_of_automatic_saves_is_shown_as_a_share_of_the_attempt() -> None:
    """Early in an attempt, the share is not the last cost divided by the interval, and must not read as if it were."""
    body = load_recording("running")["job"]
    automatic = {"intervalSeconds": 21, "costMilliseconds": 410, "overheadPercent": "8.1"}
    body["status"].setdefault("checkpoints", {})["saves"] = {"onRequest": True, "automatic": automatic}
    text = render(summarize_job(body, []))
    assert "automatic    saves every 21 s; each takes 0.41 s; 8.1 % of this attempt so far" in text


@pytest.mark.parametrize(("saved_in", "duration"), [(2, " (52 s)"), (1, ""), (None, "")])
def test_time_at_risk_never_includes_a_restart(saved_in: int | None, duration: str) -> None:
    body = load_recording("running")["job"]
    saved = {"at": (NOW - timedelta(seconds=52)).isoformat(), "attempt": saved_in, "step": 20, "tier": "Automatic"}
    body["status"] |= {"attempt": 2, "checkpoints": {"unsavedSteps": 6, "lastCheckpoint": saved if saved_in else None}}
    assert f"at risk      a crash now would lose 6 steps{duration}" in render(summarize_job(body, [])).splitlines()


def test_complete_job_has_no_steps_at_risk() -> None:
    body = load_recording("running")["job"]
    body["status"] |= {"state": "Complete", "checkpoints": {"unsavedSteps": 0}}
    assert "at risk" not in render(summarize_job(body, []))


def test_excluded_nodes_are_shown_with_the_reason() -> None:
    body = load_recording("running")["job"]
    body["metadata"].setdefault("annotations", {})["ciuic.io/avoid-nodes"] = "node7"
    failed = {
        "reason": "RepeatedFailures",
        "message": "2 consecutive failures, most recently RankKilled in attempt 2",
        "until": "2026-12-02T12:34:56Z",
    }
    body["status"]["excludedNodes"] = [failed | {"node": "node8"}, failed | {"node": "node9", "required": False}]
    text = render(summarize_job(body, []), width=200)
    assert "excluded     node node7, requested with avoid-node" in text
    assert (
        "excluded     node node8 until 2026-12-02 12:34:56 UTC:"
        " 2 consecutive failures, most recently RankKilled in attempt 2" in text
    )
    assert (
        "excluded     node node9" in text
        and "in attempt 2; no other node could run the pod, so this node is a last resort" in text
    )


def test_start_step_is_hidden_until_ranks_start() -> None:
    body = load_recording("running")["job"]
    body["status"]["ranksStarted"] = False
    assert "from step 0" not in render(summarize_job(body, []))


def test_suspended_job_shows_time_since_suspension() -> None:
    since = (NOW - timedelta(minutes=3)).isoformat().replace("+00:00", "Z")
    text = render(load_summary("running", state="Suspended", reason="Suspended", stateSince=since))
    assert text.splitlines()[0] == "tiny  Suspended  Suspended  for 3 min"


def test_custom_script_without_progress_hides_steps() -> None:
    body = load_recording("running")["job"]
    body["spec"] = {"nodes": 2, "command": ["python", "x.py"]}
    body["status"] = {"state": "Running", "reason": "Training", "message": "all 2 ranks train", "attempt": 3}
    body["metadata"]["labels"] = {}
    job = summarize_job(body, [])
    text = render(job)
    assert "step" not in text and "attempt      3" in text.splitlines()
    assert "watchdog     off: hangs and bad nodes are not repaired" in text
    assert "attempt 3" in format_job_line(job) and "step" not in format_job_line(job)


def test_warnings_are_shown() -> None:
    message = "The agents of tiny-0-0 are bound to another installation of the operator at other:9443"
    at = "2026-11-30T23:34:12Z"
    warning = {"reason": "AgentUnreachable", "cause": message, "since": at}
    text = render(load_summary("running", warnings=[warning]))
    assert "warning      AgentUnreachable, for 1 min" in text and f"cause        {message}" in text
    assert "next         kubectl deepseek logs tiny -n cli-rec" in text


@pytest.mark.parametrize(
    ("kind", "location", "command"),
    [
        ("SlowRank", {"slot": 1, "rank": 3, "node": "node8"}, "kubectl deepseek dashboard tiny -n cli-rec"),
        ("GpuFault", {"slot": 1, "node": "node8"}, "kubectl describe node node8"),
        (
            "LogRuleTriggered",
            {"slot": 1, "rank": 3, "node": "n"},
            "kubectl deepseek logs tiny -n cli-rec --rank 3 --tail 40",
        ),
        ("LogRuleTriggered", {}, "kubectl deepseek logs tiny -n cli-rec --rank all --tail 40"),
    ],
)
def test_command_for_a_warning_uses_its_node_or_rank(kind: str, location: dict[str, object], command: str) -> None:
    warning = {"reason": kind, "cause": "m", "since": "2026-11-30T23:34:12Z", **location}
    assert render(load_summary("running", warnings=[warning])).splitlines()[-1] == f"next         {command}"


def test_command_for_a_state_uses_the_matching_node() -> None:
    lost = {"reason": "NodeLost", "cause": "m", "slot": 1, "node": "node8", "at": "2026-11-30T23:34:12Z"}
    text = render(load_summary("restarting", reason="NodeLost", problem=lost, failureHistory=[lost]))
    assert text.splitlines()[-1] == "next         kubectl describe node node8"
    broken = {"reason": "GpuFault", "cause": "m", "slot": 0, "node": "node3"}
    text = render(load_summary("restarting", reason="GpuFault", failureHistory=[lost], problem=broken))
    assert text.splitlines()[-1] == "next         kubectl describe node node3", (
        "the earlier failure's node must not be used"
    )


def test_pod_waiting_reason_is_shown() -> None:
    text = render(load_summary("no-image"))
    row = next(line for line in text.splitlines() if "no-image-0-0" in line and "node1" in line)
    assert row.split()[:4] == ["0", "no-image-0-0", "node1", "ErrImagePull"]
    assert "next         kubectl -n cli-rec describe pods -l ciuic.io/job=no-image" in text


def test_the_command_is_not_wrapped() -> None:
    text = render(load_summary("running", state="Suspended", reason="Suspended"), width=40)
    assert text.splitlines()[-1] == "next         kubectl deepseek resume tiny -n cli-rec"


def test_job_without_status_is_pending() -> None:
    body = load_recording("running")["job"]
    del body["status"]
    text = render(summarize_job(body, []))
    headline, message, _, data = text.splitlines()
    assert (headline, message) == ("tiny  Pending", "The operator has not processed this job yet.")
    assert data.split() == ["data", "/opt/ciuic/data/kjv"]


def test_status_shows_the_model_and_the_size_of_an_epoch() -> None:
    body = load_recording("running")["job"]
    body["spec"]["training"]["model"] = {"pretrained": "org/model"}
    body["status"]["progress"] |= {"recordsPerEpoch": 95, "stepsPerEpoch": 24}
    lines = {" ".join(line.split()) for line in render(summarize_job(body, [])).splitlines()}
    assert {"model org/model", "settings Full", "epoch 95 records in 24 steps"} <= lines


def test_truncated_pod_list_keeps_unhealthy_pods() -> None:
    body = load_recording("running")["job"]
    pod = load_recording("running")["pods"][0]
    pods = []
    for slot in range(40):
        labels = pod["metadata"]["labels"] | {"ciuic.io/slot": str(slot)}
        slot_pod = {**pod, "metadata": {**pod["metadata"], "name": f"tiny-{slot}-0", "labels": labels}}
        if slot == 37:
            slot_pod = {**slot_pod, "status": {"phase": "Pending", "containerStatuses": [
                {"name": "trainer", "restartCount": 0, "state": {"waiting": {"reason": "ImagePullBackOff"}}}
            ]}}  # fmt: skip
        pods.append(slot_pod)
    text = render(summarize_job(body, pods))
    assert "tiny-37-0" in text and "ImagePullBackOff" in text
    assert f"and {40 - MAX_PODS} more Running" in text


@pytest.mark.parametrize("name", NAMES)
def test_every_recording_fits_a_narrow_terminal(name: str) -> None:
    for line in render(load_summary(name), width=80).splitlines():
        assert len(line) <= 80 or line.startswith("next")


def test_piped_status_is_one_line() -> None:
    line = format_job_line(load_summary("complete", tokensPerSecond=4602))
    assert line == (
        "Complete    Completed  step 120 of 120  loss 4.6201  4,602 tokens/s  attempt 2  restarts 1"
        "  (All 2 ranks exited successfully. The last checkpoint is at step 120.)"
    )


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"approximateStep": True}, "step ~309  "),
        ({"stage": 2, "stageStep": 9}, "step 309 (stage 2, step 9)  "),
        ({}, "step 309  "),
    ],
)
def test_script_has_one_step_number(fields: dict[str, int], text: str) -> None:
    status = {
        "attempt": 2,
        "progress": {"step": 309, **fields},
        "checkpoints": {"restored": {"step": 300, "attempt": 1}},
    }
    job = {"metadata": {"namespace": "x", "name": "mlp"}, "spec": {"command": ["python"]}, "status": status}
    assert text in format_job_line(summarize_job(job, []))


@pytest.mark.parametrize(
    ("from_log", "step", "loss"), [(["Step", "Loss"], "~71", "~0.25"), (["Loss"], "71", "~0.25"), ([], "71", "0.25")]
)
def test_logged_figures_are_approximate_in_every_view(from_log, step, loss):
    status = {"attempt": 1, "progress": {"step": 71, "loss": "0.25", "fromLog": from_log}}
    job = summarize_job({"metadata": {"namespace": "x", "name": "mlp"}, "spec": {"command": ["sh"]}, "status": status})
    assert (job.step, job.loss, job.is_approximate) == (71, "0.25", bool(from_log))
    for view in (format_job_line(job), render_job(job, NOW), render_job_list([job], NOW), render_progress_line(job)):
        console = create_console(width=200, color_system=None)
        with console.capture() as capture:
            console.print(view)
        assert {step, loss} <= set(capture.get().split())


def test_job_list_has_one_row_per_job() -> None:
    screen = create_console(width=100, color_system=None)
    with screen.capture() as capture:
        screen.print(render_job_list([load_summary("complete"), load_summary("crash-loop")], NOW))
    heading, first, second, _, cause, *_ = (line.split() for line in capture.get().splitlines())
    assert heading == ["JOB", "STATE", "REASON", "READY", "RESTARTS", "STEP", "LOSS", "AGE"]
    assert first[:3] == ["tiny", "Complete", "Completed"] and first[-3:] == ["4.6201", "1", "min"]
    assert second[:3] == ["crashing", "Failed", "CrashLoop"] and cause[:3] == ["crashing", "I", "am"]


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(59.9, "59 s"), (60, "1 min"), (185, "3 min 5 s"), (7800, "2 h 10 min"), (273600, "3 d 4 h"), (-3, "0 s")],
)
def test_durations_use_at_most_two_units(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


def test_pod_phase_uses_the_most_specific_reason() -> None:
    body = load_recording("running")["job"]
    pod = load_recording("running")["pods"][0]

    def phase(metadata: dict[str, str] | None = None, **status: object) -> str:
        changed = {**pod, "metadata": {**pod["metadata"], **(metadata or {})}, "status": status or pod["status"]}
        return summarize_job(body, [changed]).pods[0].phase

    assert phase() == "Running"
    assert phase({"deletionTimestamp": "2026-11-30T23:00:00Z"}) == "Terminating"
    assert phase(phase="Failed", reason="Evicted") == "Evicted"
    assert phase(phase="Pending", conditions=[{"type": "PodScheduled", "status": "False"}]) == "Unschedulable"
    state = {"terminated": {"reason": "OOMKilled"}}
    assert phase(phase="Running", containerStatuses=[{"name": "trainer", "state": state}]) == "OOMKilled"


def test_unknown_reason_is_shown_as_it_is() -> None:
    assert "NewName" in render(load_summary("crash-loop", reason="NewName"))


def test_launch_mode_is_explained() -> None:
    assert "command      runs once in each pod" in render(load_summary("running", launchMode="PerNode"))


@pytest.mark.parametrize(
    ("stalls", "status", "is_idle"),
    [
        ((16, 17), {}, True),
        ((16, 0), {}, False),
        ((9, 9), {}, False),
        ((16, 17), {"etaSeconds": 2000}, False),
        ((16, 17), {"step": 44}, False),
        ((16, 17), {"attempt": 2}, False),
    ],
)
def test_unusual_idle_time_replaces_the_remaining_time(
    stalls: tuple[int, int], status: dict[str, int], is_idle: bool
) -> None:
    job = load_summary("running", None, **({"step": 43, "etaSeconds": 16} | status))
    ranks = tuple(RankRow(rank, "train", 43, seconds) for rank, seconds in enumerate(stalls))
    table = RankTable(time=0, attempt=1, pods=(PodRow(0, "pod", ranks=ranks),))
    text = render(job.model_copy(update={"idle_seconds": find_unusual_idle_seconds(job, table)}))
    assert ("no rank has made progress for 16 s" in text, "remaining" in text) == (is_idle, not is_idle)


def test_complete_job_shows_only_the_warnings_about_its_result() -> None:
    reasons = ("Diverged", "NoProgress", "ResumeInexact")
    warnings = [{"reason": reason, "cause": "A cause.", "since": "2026-01-01T00:00:00Z"} for reason in reasons]
    text = render(load_summary("running", state="Complete", warnings=warnings))
    assert [reason for reason in reasons if reason in text] == ["Diverged", "ResumeInexact"]


def test_checkpoint_shows_the_step_that_the_script_has_reached() -> None:
    saved = {"step": 12, "scriptStep": 8, "attempt": 5, "tier": "Store", "at": NOW.isoformat()}
    assert "step 8 as checkpoint 12 (store)" in render(load_summary("running", lastCommitted=saved))


def test_restarting_job_tells_its_two_counts_apart() -> None:
    job = load_summary("running", state="Restarting", restarts={"total": 4, "software": 4}, failuresWithoutProgress=3)
    assert "4 (4 counted, 0 not counted); 3 since the last progress" in render(job)


def test_finished_job_says_that_it_has_stored_no_files() -> None:
    assert "stored       no files" in render(load_summary("running", state="Complete", hasOutputs=False))
