"""Inject each class of fault into real pods and write the results to docs/measurements/failures.md.

This needs the local cluster with all images. Results are saved to docs/measurements/failures.json immediately, so an
interrupted run resumes. A class is measured again after the product code changes. INJECTIONS sets the count per class
(default 10), and CLASSES is a comma-separated filter.
"""

import json
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, replace
from datetime import UTC, datetime
from math import ceil
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from rich.progress import Progress

from benchmarks.cluster import CACHE, kubectl
from benchmarks.fault_matrix.cases import RANK, Case, get_warnings, make_injector
from benchmarks.fault_matrix.environments import (
    fake_gpus,
    restart_operator,
    simulated_gpus_with_node_faults,
    simulated_gpus_without_a_free_node,
    three_ranks,
    three_ranks_with_data_timeout,
    two_ranks_for_partitions,
    two_ranks_for_rollbacks,
    two_ranks_in_new_pods,
)
from benchmarks.fault_matrix.outages import Outage
from benchmarks.fault_matrix.report import ALL, Injection, Record, render_targets, report
from ciuic.protocol.chaos import Chaos
from ciuic_api.reasons import WARNINGS, Reason
from ciuic_api.status.goodput import STAGES
from ciuic_operator.planner.recovery.failure_history import ROLLBACKS_ALLOWED
from tests.support import ROOT, host_load
from tests.support.benchmark_report import describe_machine, get_code_hash, get_commit, merge_sections
from tests.support.cluster import jobs, training_nodes
from tests.support.cluster.governance import governed_namespace
from tools.localcluster.builds import list_chart_values

INJECTIONS = int(os.environ.get("INJECTIONS", "10"))
PAGE = ROOT / "docs/measurements/failures.md"
RECORD = ROOT / "docs/measurements/failures.json"
STEPS_BETWEEN = {True: 12, False: 4}
"""The steps between faults, by whether a pod is replaced. They ensure that a checkpoint or snapshot exists."""
MAX_INJECTIONS_PER_JOB = {
    two_ranks_for_rollbacks: ROLLBACKS_ALLOWED,
    two_ranks_for_partitions: 1,
    two_ranks_in_new_pods: 1,
    fake_gpus: 1,
    simulated_gpus_with_node_faults: 1,
    simulated_gpus_without_a_free_node: 1,
}
"""The injection limit per job in environments where repeated faults change the recovery policy."""
MOSTLY_IDLE = (three_ranks, three_ranks_with_data_timeout, two_ranks_for_partitions)
"""Jobs in these environments are mostly idle, so two can run concurrently."""
OUTAGE_WARNINGS = {*WARNINGS} - {Reason.TRAINER_WARNING}
"""The warnings that an outage can cause. The tiny model also skips steps without any fault."""
RECOVERY_SECONDS = 300


def inject(job: jobs.TrainingJob, case: Case) -> Injection:
    attempt = int(job.status()["attempt"])
    uids = job.uids()
    last = attempt + case.restarts - 1
    try:
        at, slot = case.inject(job)
        if case.warning is None:
            status = job.wait("the job recovers", lambda status: _has_recovered(status, last), RECOVERY_SECONDS)
    finally:
        case.after()
    base = Injection(failure=case.name, reason=case.warning or "", target=slot)
    if (warning := case.warning) is not None:
        status = job.wait(f"{warning} is reported", lambda status: warning in get_warnings(status), RECOVERY_SECONDS)
        assert at is not None
        seen = time.time() - at
        message = get_warnings(status)[warning]
        make_injector(Chaos.KILL)(job)  # Restarting the rank clears the fault.
        job.wait(
            "the warning clears",
            lambda status: _has_recovered(status, attempt) and warning not in get_warnings(status),
            RECOVERY_SECONDS,
        )
        blamed = slot if job.pod_name(RANK) in message else None
        return replace(base, blamed=blamed, detected=round(seen, 3), wrong=int(status["attempt"]) - attempt)
    entries = [item for item in status["failureHistory"] if attempt <= item["attempt"] <= last]
    first = entries[0]
    stages = _stages(entries[-1])
    injected_at = at or parse_timestamp(first["failedAt"])
    decided_at = parse_timestamp(first["failedAt"]) + sum(_stages(first)[:2])
    last_failed_at = parse_timestamp(entries[-1]["failedAt"])
    replaced = {other for other, uid in job.uids().items() if uids[other] != uid}
    return replace(
        base,
        reason=", ".join(dict.fromkeys(item.get("signature", item["reason"]) for item in entries)),
        blamed=first.get("rank", first.get("slot")),
        detected=round(decided_at - injected_at, 3),
        running=round(last_failed_at + sum(stages[:-1]) - decided_at, 3),
        next_step=round(last_failed_at + sum(stages) - injected_at, 3),
        lost_steps=sum(int(item.get("lostSteps", 0)) for item in entries),
        tier=entries[-1].get("tier", ""),
        replaced=len(replaced),
        wrong=int(status["attempt"]) - last - 1 + len(replaced - ({slot} if case.replaces else set())),
    )


def inject_outage(job: jobs.TrainingJob, outage: Outage) -> Injection:
    """Inject an outage and observe the job until it reports new steps afterward."""
    attempt = int(job.status()["attempt"])
    uids = job.uids()
    warning = outage.warning

    def is_noticed(status: dict[str, Any]) -> bool:
        return warning in get_warnings(status) or int(status["attempt"]) > attempt

    reported: dict[str, str] = {}
    with outage.inject(job):
        started_at = time.monotonic()
        if warning is None:
            jobs.wait_until("the outage period ends", lambda: time.monotonic() > started_at + outage.seconds)
        else:
            reported = get_warnings(job.wait(f"{warning} or a restart", is_noticed, RECOVERY_SECONDS))
        seen = time.monotonic() - started_at
    warnings = {
        item: message for item, message in (reported or get_warnings(job.status())).items() if item in OUTAGE_WARNINGS
    }
    job.wait_step(job.reach(0) + STEPS_BETWEEN[True])
    status = job.wait("the warnings clear", lambda status: not {*warnings} & {*get_warnings(status)}, RECOVERY_SECONDS)
    replaced = sum(uids[slot] != uid for slot, uid in job.uids().items())
    return Injection(
        failure=outage.name,
        reason=", ".join(warnings),
        target=outage.slot,
        blamed=outage.slot if job.pod_name(RANK) in "".join(warnings.values()) else None,
        detected=round(seen, 3) if warning is not None else 0.0,
        replaced=replaced,
        wrong=int(status["attempt"]) - attempt + replaced,
    )


def _stages(entry: dict[str, Any]) -> list[float]:
    """Return the duration of each recovery stage in seconds."""
    return [int(entry["stages"].get(name, 0)) / 1000 for name in map(camel, STAGES)]


def _measured_phases(status: dict[str, Any]) -> set[str]:
    return {item["phase"] for item in status.get("internal", {}).get("phaseDurations", ())}


def _has_recovered(status: dict[str, Any], attempt: int) -> bool:
    return any(item["attempt"] == attempt and "recoveredSeconds" in item for item in status.get("failureHistory", ()))


def camel(name: str) -> str:
    head, *rest = name.split("_")
    return head + "".join(word.title() for word in rest)


def parse_timestamp(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def load_record() -> Record:
    record: Record = json.loads(RECORD.read_text()) if RECORD.exists() else {}
    return record


def add(record: Record, injection: Injection, provenance: dict[str, str]) -> None:
    """Record an injection with its provenance, discarding this class's results for other code versions."""
    if record.get(injection.failure, {}).get("code") != provenance["code"]:
        record[injection.failure] = provenance | {"injections": []}
    record[injection.failure]["injections"].append(asdict(injection))


def list_pending(record: Record, code: str, wanted: set[str]) -> list[Case | Outage]:
    """Return one entry for each injection that is still missing for this code version."""

    def done(case: Case | Outage) -> int:
        results = record.get(case.name, {})
        return len(results["injections"]) if results.get("code") == code else 0

    return [case for case in ALL if case.name in wanted for _ in range(INJECTIONS - done(case))]


def write(record: Record) -> None:
    host_load.require_undisturbed()
    classes = []
    for failure, results in record.items():
        head = json.dumps({name: value for name, value in results.items() if name != "injections"})[:-1]
        lines = ",\n".join(f"  {json.dumps(item)}" for item in results["injections"])
        classes.append(f'"{failure}": {head}, "injections": [\n{lines}\n]}}')
    RECORD.write_text("{\n" + ",\n".join(classes) + "\n}\n")
    PAGE.write_text(merge_sections(PAGE.read_text(), report(record)))  # The endurance run has a section there too.


def main() -> None:
    record = load_record()
    provenance = {
        "commit": get_commit(),
        "code": get_code_hash(),
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "machine": describe_machine(),
    }
    wanted = os.environ.get("CLASSES")
    left = list_pending(record, provenance["code"], set(wanted.split(",")) if wanted else {case.name for case in ALL})
    install()
    with Progress() as progress:
        task = progress.add_task("start", total=len(left))
        writing = threading.Lock()

        def run_cases(changes: dict[str, Any], cases: list[Case | Outage]) -> None:
            with target_job(changes) as job:
                for case in cases:
                    job.wait("the step duration is known", lambda status: "step" in _measured_phases(status))
                    between = STEPS_BETWEEN[isinstance(case, Case) and case.replaces]
                    job.wait_step(int(job.status().get("internal", {}).get("highestStep") or 0) + between)
                    done = inject_outage(job, case) if isinstance(case, Outage) else inject(job, case)
                    with writing:
                        add(record, done, provenance)
                        write(record)
                    progress.update(task, advance=1, description=case.name)

        for environment in dict.fromkeys(case.environment for case in left):
            cases = [case for case in left if case.environment is environment]
            concurrency = 2 if environment in MOSTLY_IDLE else 1
            job_count = (
                ceil(len(cases) / MAX_INJECTIONS_PER_JOB[environment])
                if environment in MAX_INJECTIONS_PER_JOB
                else concurrency
            )
            with environment() as changes, ThreadPoolExecutor(concurrency) as threads:
                for future in [
                    threads.submit(run_cases, changes, cases[first::job_count]) for first in range(job_count)
                ]:
                    future.result()
    print(PAGE.read_text(), render_targets(record), sep="\n")


@contextmanager
def target_job(changes: dict[str, Any]) -> Iterator[jobs.TrainingJob]:
    """Run a job that fills a governed namespace and trains until the context exits."""
    with TemporaryDirectory() as directory, governed_namespace(kubectl, Path(directory)) as namespace:
        body = jobs.tiny("target", namespace.name, steps=10_000_000, watchdog={"restarts": {"max": 1000}})
        spec = body["spec"] = namespace.replace_host_paths(jobs.merge(body["spec"], changes))
        namespace.set_quota(pods=spec["nodes"] + spec["watchdog"].get("spares", 0))
        if spec.get("image") == training_nodes.IMAGE:  # Only the first node has the trainer image.
            namespace.set_class(sidecar_image=training_nodes.IMAGE)
        for resource in (jobs.SECRET, jobs.SCRIPTS, body):
            namespace.user("apply", "-n", namespace.name, "-f", "-", stdin=resource)
        yield jobs.TrainingJob(namespace.user, namespace.name, "target", {})


def install() -> None:
    """Install the chart with fault injection enabled and the latest operator image."""
    arguments = ["upgrade", "--install", "deepseekjob", str(ROOT / "charts/deepseekjob"), "-n", "deepseekjob-system"]
    helm = [
        str(CACHE / "bin/current/helm"),
        *arguments,
        "--create-namespace",
        "--take-ownership",
        "--set",
        ",".join([*list_chart_values(), "chaos.allowed=true"]),
        "--wait",
    ]
    environment = os.environ | {"KUBECONFIG": os.environ.get("KUBECONFIG") or str(CACHE / "run" / "admin.conf")}
    subprocess.run(helm, check=True, capture_output=True, env=environment)
    restart_operator()  # The tag may point to a newer image.
