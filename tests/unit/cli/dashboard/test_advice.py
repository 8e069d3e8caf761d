"""Tests which command the dashboard suggests for the files of a job."""

import pytest

from ciuic_cli.dashboard.advice import suggest_archived_download, suggest_download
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
