"""Takes the job through a checkpoint that cannot be loaded, and then through a batch that makes its weights NaN.

Checksums cannot find either fault, because the script saves exactly what it has.
"""

import re
from typing import Any

from benchmarks.endurance import training
from tests.support.cluster import jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.jobs import TrainingJob

STEPS, SAVE_STEPS, SLEEP_SECONDS = 70, 15, 1
UNLOADABLE_STEP, DIVERGING_STEP = 30, 55


def build_command(**mistakes: int) -> list[str]:
    return training.build_command(steps=STEPS, save_steps=SAVE_STEPS, sleep_seconds=SLEEP_SECONDS, **mistakes)


def list_pinned_steps(job: TrainingJob) -> list[int]:
    keys = "\n".join(S3().keys(job.namespace))
    return sorted({int(step) for step in re.findall(r"/pins/(\d+)\.", keys)})


def describe_resume(status: dict[str, Any]) -> str:
    resume = status["resume"]
    return f"resumed from step {resume['checkpoint']['step']}: `{resume['outcome']}`"


def crash_after_unloadable_save(job: TrainingJob) -> str:
    """Kill a rank while the newest checkpoint cannot be loaded, and describe what the job does by itself."""
    job.wait_committed(UNLOADABLE_STEP)
    job.reach(0, 1, "SIGKILL")
    status = training.wait_for_resume(job, 1)
    reasons = ", ".join(f"`{failure['reason']}`" for failure in status["failureHistory"])
    return f"Restarts: {reasons}. Pinned steps: {list_pinned_steps(job)}. The job {describe_resume(status)}."


def correct_diverging_batch(job: TrainingJob) -> str:
    """Wait until the job has failed, correct its command as a user would, and describe both."""
    failed = job.wait("the job fails", lambda status: status["state"] == "Failed", training.RECOVERY_SECONDS)
    print(f"{failed['reason']}: {failed['message']}", flush=True)
    jobs.wait_until("the last finite checkpoint is pinned", lambda: len(list_pinned_steps(job)) > 1, job.describe)
    pinned_steps = list_pinned_steps(job)
    job.patch({"command": build_command()})
    job.kubectl("annotate", "dsj", job.name, "-n", job.namespace, "ciuic.io/restarted-at=corrected")
    jobs.wait_until("the job is retried", lambda: job.status()["attempt"] > failed["attempt"], job.describe)
    training.wait_for_step(job, DIVERGING_STEP + SAVE_STEPS // 2)
    status = job.status()
    return (
        f"The job failed with `{failed['reason']}` at step {training.get_step(failed)}. Pinned steps: {pinned_steps}. "
        f"With a corrected command, it {describe_resume(status)}."
    )


def measure() -> str:
    """Run both faults, and return the report."""
    expected_weights = training.train_without_faults(STEPS)
    command = build_command(unloadable_step=UNLOADABLE_STEP, diverging_step=DIVERGING_STEP)
    with training.run_job(command) as job:
        after_crash = crash_after_unloadable_save(job)
        print(after_crash, flush=True)
        after_divergence = correct_diverging_batch(job)
        training.wait_for_completion(job)
        weights = training.find_weights(job.log())
    lines = [
        "## An unloadable checkpoint and a diverging batch",
        "",
        training.describe_run("ARGS=bad-state"),
        f"A job with checkpoints of over 500 MB, in a governed namespace, trains for {STEPS} steps and saves every"
        f" {SAVE_STEPS}.",
        "",
        "| Event | Result |",
        "| --- | --- |",
        f"| The Trainer cannot load its save of step {UNLOADABLE_STEP}, and a rank is killed | {after_crash} |",
        f"| The batch of step {DIVERGING_STEP} has infinite values | {after_divergence} |",
        training.describe_weights(weights, expected_weights),
    ]
    return "\n".join(lines)
