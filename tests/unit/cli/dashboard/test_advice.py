"""Tests what the dashboard suggests for the files of a job and for its failures."""

import pytest

from ciuic_api.records import Incident
from ciuic_cli.dashboard.advice import suggest_archived_download, suggest_download, suggest_for_incident
from ciuic_cli.dashboard.incidents import describe_incident
from ciuic_store.run_archive import RunSummary
from deepseekjob.cluster.job_summary import summarize_job
from deepseekjob.cluster.location import RunLocation

SCRIPT = {"command": ["python", "train.py"]}
TRAINER = {"training": {"steps": 10}}
SAVED = {"checkpoints": {"lastCommitted": {"step": 5, "attempt": 1, "tier": "Store", "at": "2026-03-02T11:00:00Z"}}}
FILES = "kubectl deepseek download sft -n team"
CHECKPOINT = "kubectl deepseek download sft --checkpoint latest -n team"
RUN = " --store s3://bucket/runs --store-secret keys --run 'my run'"


@pytest.mark.parametrize(
    ("spec", "status", "expected"),
    [
        (SCRIPT, {"state": "Complete"}, FILES),
        (SCRIPT, {"state": "Failed"}, FILES),
        (SCRIPT, {"state": "Suspended"}, FILES),
        (SCRIPT, {"state": "Running"}, None),
        (SCRIPT, {"state": "Failed", "attempt": 0}, None),
        (TRAINER, {"state": "Complete", "resultsUri": "s3://bucket/export/", **SAVED}, FILES),
        (TRAINER, {"state": "Failed", **SAVED}, CHECKPOINT),
        (TRAINER, {"state": "Failed"}, None),
    ],
)
def test_command_fetches_what_the_job_has_left(spec, status, expected) -> None:
    body = {"metadata": {"namespace": "team", "name": "sft"}, "spec": spec, "status": {"attempt": 1, **status}}
    step = suggest_download(summarize_job(body), "")
    assert (step and step["command"]) == expected


@pytest.mark.parametrize(
    ("fields", "is_last", "expected"),
    [
        ({"command": ("python",)}, True, FILES + RUN),
        ({"command": ("python",)}, False, f"{FILES}{RUN} --attempt 2"),
        ({"command": ("python",), "name": "a; b"}, True, None),
        ({"state": "Complete"}, True, FILES + RUN),
        ({"state": "Failed"}, True, CHECKPOINT + RUN),
        ({"state": "Complete"}, False, None),
    ],
)
def test_command_of_a_deleted_job_names_its_own_run(fields, is_last, expected) -> None:
    job = RunSummary(**{"namespace": "team", "name": "sft", "uid": "1", "attempt": 2, **fields}, created=0, updated=0)
    location = RunLocation(namespace="team", path="s3://bucket/runs", run="my run", secret_name="keys")
    step = suggest_archived_download(job, location, "", is_last=is_last)
    assert (step and step["command"]) == expected


def summarize(**status):
    return summarize_job({"metadata": {"namespace": "team", "name": "sft"}, "spec": SCRIPT, "status": status})


@pytest.mark.parametrize("state", ["Complete", "Failed", "Suspended"])
def test_job_without_files_gets_no_command(state) -> None:
    assert suggest_download(summarize(state=state, attempt=1, hasOutputs=False), "") == {"kind": "nothing"}


def fail(attempt, **fields):
    return {"attempt": attempt, "reason": "RankFailed", "cause": "It failed.", "at": "2026-03-02T11:00:00Z", **fields}


RECOVERED = fail(1, recoveredSeconds=3)
RUNNING = {"state": "Running", "reason": "Training"}
TIMED_OUT = {"state": "Failed", "reason": "DeadlineExceeded"}


@pytest.mark.parametrize(
    ("failures", "status", "expected"),
    [
        ([RECOVERED], RUNNING | {"attempt": 2}, ["recovered"]),
        ([RECOVERED, fail(2, countsTowardLimit=False)], RUNNING | {"attempt": 3}, ["recovered"]),
        ([RECOVERED, fail(2)], RUNNING | {"attempt": 3}, ["failedAgain"]),
        ([RECOVERED, fail(2)], TIMED_OUT | {"attempt": 3}, ["failedAgain", "failed"]),
        ([RECOVERED], TIMED_OUT | {"attempt": 2}, ["recoveredOnce", "failed"]),
        ([fail(1)], TIMED_OUT | {"attempt": 2}, ["unfinished", "failed"]),
        ([fail(1), fail(2)], TIMED_OUT | {"attempt": 2}, ["interrupted", "failed"]),
    ],
)
def test_advice_for_a_failure_knows_what_came_later(failures, status, expected) -> None:
    incidents = [Incident(failure["attempt"], 0, failure, True) for failure in failures]
    steps = suggest_for_incident(summarize(failureHistory=failures, **status), incidents[0], incidents, None, "")
    assert [step["kind"] for step in steps if step["kind"] != "inspect"] == expected


def test_script_that_reads_its_checkpoint_and_starts_over_has_resumed_from_zero() -> None:
    failure = fail(3, step=8, lostSteps=8, restored={"step": 10, "attempt": 3}, resume={"outcome": "Loaded"})
    assert describe_incident(Incident(3, 0, failure, True), summarize(attempt=4))["restored_step"] == 0
