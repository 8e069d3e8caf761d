"""Continues stored fine-tunes that were started with other defaults than those of a new run."""

import pytest

from tests.support.golden_runs import select_runs
from tests.support.local_runs import call


@pytest.mark.parametrize("run", select_runs("finetune"), ids=str)
def test_stored_run_keeps_its_policy_for_overlong_records(tmp_path, run):
    project = run.unpack(tmp_path)

    # The last step is the next one, because only the start is of interest.
    continued = call(project, *run.command, "--resume", run.name, "--set", f"steps={run.saved_step + 1}")
    assert continued.returncode == 0, continued.stdout
    assert run.overlong_counts in continued.stdout
    assert f"step {run.saved_step + 1}/" in continued.stdout and "step 1/" not in continued.stdout
    if run.commit == "b5948e6b":
        assert "(0 truncated, 1 skipped)" in call(project, *run.command, "--epochs=1", "--dry-run").stdout
