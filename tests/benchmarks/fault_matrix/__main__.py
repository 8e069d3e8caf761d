"""Inject each class of fault into real pods and write the results to docs/failures.md.

This needs the local cluster with both images. Results are saved to docs/failures.json immediately, so an interrupted
run resumes. A class is measured again after the product code changes. INJECTIONS sets the count per class (default 10),
and CLASSES is a comma-separated filter.
"""

import json
import os
import subprocess
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, replace
from datetime import UTC, datetime
from math import ceil
from typing import Any

from rich.progress import Progress

from ciuic_api.chaos import Chaos
from ciuic_api.conditions import WARNINGS, ConditionKind
from ciuic_api.status.goodput import STAGES
from ciuic_operator.planner.failure_history import ROLLBACKS_ALLOWED
from tests.benchmarks.bench import CACHE, kubectl
from tests.benchmarks.fault_matrix.cases import RANK, Case, by_chaos, holding
from tests.benchmarks.fault_matrix.environments import (
    operator_anew,
    pretended_gpus,
    three_ranks,
    three_ranks_that_read,
    two_ranks_afresh,
    two_ranks_apart,
    two_ranks_in_new_pods,
)
from tests.benchmarks.fault_matrix.outages import Trouble
from tests.benchmarks.fault_matrix.report import ALL, Injection, Record, report
from tests.support import ROOT
from tests.support.benchmark_report import code, commit, machine
from tests.support.cluster import jobs
from tests.support.cluster.commands import localcluster

INJECTIONS = int(os.environ.get("INJECTIONS", "10"))
RECORD = ROOT / "docs" / "failures.json"
STEPS_BETWEEN = {True: 12, False: 4}
"""The steps between faults, by whether a pod is replaced. They ensure that a checkpoint or snapshot exists."""
MOST_OF_A_JOB = {two_ranks_afresh: ROLLBACKS_ALLOWED, two_ranks_apart: 1, two_ranks_in_new_pods: 1, pretended_gpus: 1}
"""The injection limit per job in environments where repeated faults change the recovery policy."""
MOSTLY_WAIT = (three_ranks, three_ranks_that_read, two_ranks_apart)
"""Jobs in these environments are mostly idle, so two can run concurrently."""
OF_THE_SITE = {*WARNINGS} - {ConditionKind.STEPS_SKIPPED}
"""The warnings that an outage can cause. The tiny model also skips steps without any fault."""
RECOVERY_SECONDS = 300


def inject(job: jobs.TrainingJob, case: Case) -> Injection:
    attempt, uids = int(job.status()["attempt"]), job.uids()
    last = attempt + case.restarts - 1
    try:
        at, slot = case.strike(job)
        if case.told is None:
            status = job.wait("the job recovers", lambda status: _is_over(status, last), RECOVERY_SECONDS)
    finally:
        case.after()
    nothing = Injection(failure=case.name, reason=case.told or "", hurt=slot)
    if (told := case.told) is not None:
        status = job.wait(f"{told} is reported", lambda status: told in holding(status), RECOVERY_SECONDS)
        assert at is not None
        seen, message = time.time() - at, holding(status)[told]
        by_chaos(Chaos.KILL)(job)  # Restarting the rank clears the fault.
        job.wait(
            "the condition clears",
            lambda status: _is_over(status, attempt) and told not in holding(status),
            RECOVERY_SECONDS,
        )
        blamed = slot if job.pod_name(RANK) in message else None
        return replace(nothing, blamed=blamed, detected=round(seen, 3), wrong=int(status["attempt"]) - attempt)
    entries = [one for one in status["failureHistory"] if attempt <= one["attempt"] <= last]
    first, stages = entries[0], _stages(entries[-1])
    struck_at = at or moment(first["failedAt"])
    decided_at = moment(first["failedAt"]) + sum(_stages(first)[:2])
    last_failed_at = moment(entries[-1]["failedAt"])
    replaced = {other for other, uid in job.uids().items() if uids[other] != uid}
    return replace(
        nothing,
        reason=", ".join(dict.fromkeys(one["reason"] for one in entries)),
        blamed=first.get("rank", first.get("slot")),
        detected=round(decided_at - struck_at, 3),
        running=round(last_failed_at + sum(stages[:6]) - decided_at, 3),
        next_step=round(last_failed_at + sum(stages) - struck_at, 3),
        lost_steps=sum(int(one.get("lostSteps", 0)) for one in entries),  # Not counted for custom scripts.
        tier=entries[-1].get("tier", ""),
        replaced=len(replaced),
        wrong=int(status["attempt"]) - last - 1 + len(replaced - ({slot} if case.replaces else set())),
    )


def endure(job: jobs.TrainingJob, trouble: Trouble) -> Injection:
    """Inject an outage and observe the job until it reports new steps afterward."""
    attempt, uids, told = int(job.status()["attempt"]), job.uids(), trouble.told

    def is_noticed(status: dict[str, Any]) -> bool:
        return told in holding(status) or int(status["attempt"]) > attempt

    said: dict[str, str] = {}
    with trouble.lasting(job):
        began = time.monotonic()
        if told is None:
            jobs.wait_until("the outage period ends", lambda: time.monotonic() > began + trouble.seconds)
        else:
            said = holding(job.wait(f"{told} or a restart", is_noticed, RECOVERY_SECONDS))
        seen = time.monotonic() - began
    warnings = {one: message for one, message in (said or holding(job.status())).items() if one in OF_THE_SITE}
    job.wait_step(job.reach(0) + STEPS_BETWEEN[True])
    status = job.wait("the warnings clear", lambda status: not {*warnings} & {*holding(status)}, RECOVERY_SECONDS)
    replaced = sum(uids[slot] != uid for slot, uid in job.uids().items())
    return Injection(
        failure=trouble.name,
        reason=", ".join(warnings),
        hurt=trouble.slot,
        blamed=trouble.slot if job.pod_name(RANK) in "".join(warnings.values()) else None,
        detected=round(seen, 3) if told is not None else 0.0,
        replaced=replaced,
        wrong=int(status["attempt"]) - attempt + replaced,
    )


def _stages(entry: dict[str, Any]) -> list[float]:
    """Return the duration of each recovery stage in seconds."""
    return [int(entry["stages"].get(name, 0)) / 1000 for name in map(camel, STAGES)]


def _paces(status: dict[str, Any]) -> set[str]:
    return {one["phase"] for one in status.get("internal", {}).get("phaseDurations", ())}


def _is_over(status: dict[str, Any], attempt: int) -> bool:
    return any(one["attempt"] == attempt and one.get("recovered") for one in status.get("failureHistory", ()))


def camel(name: str) -> str:
    head, *rest = name.split("_")
    return head + "".join(word.title() for word in rest)


def moment(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def recorded() -> Record:
    record: Record = json.loads(RECORD.read_text()) if RECORD.exists() else {}
    return record


def add(record: Record, one: Injection, made: dict[str, str]) -> None:
    """Record an injection with its provenance, discarding this class's results for other code versions."""
    if record.get(one.failure, {}).get("code") != made["code"]:
        record[one.failure] = made | {"injections": []}
    record[one.failure]["injections"].append(asdict(one))


def to_do(record: Record, code: str, wanted: set[str]) -> list[Case | Trouble]:
    """Return one entry for each injection that is still missing for this code version."""

    def done(case: Case | Trouble) -> int:
        of = record.get(case.name, {})
        return len(of["injections"]) if of.get("code") == code else 0

    return [case for case in ALL if case.name in wanted for _ in range(INJECTIONS - done(case))]


def write(record: Record) -> None:
    classes = []
    for failure, of in record.items():
        head = json.dumps({name: value for name, value in of.items() if name != "injections"})[:-1]
        lines = ",\n".join(f"  {json.dumps(one)}" for one in of["injections"])
        classes.append(f'"{failure}": {head}, "injections": [\n{lines}\n]}}')
    RECORD.write_text("{\n" + ",\n".join(classes) + "\n}\n")
    (ROOT / "docs" / "failures.md").write_text(report(record))


def main() -> None:
    record = recorded()
    made = {"commit": commit(), "code": code(), "date": f"{datetime.now(UTC):%Y-%m-%d}", "machine": machine()}
    wanted = os.environ.get("CLASSES")
    left = to_do(record, made["code"], set(wanted.split(",")) if wanted else {case.name for case in ALL})
    localcluster("up")  # An interrupted run may have left a component stopped.
    install()
    with Progress() as progress:
        task = progress.add_task("start", total=len(left))
        writing = threading.Lock()

        def hurt(changes: dict[str, Any], cases: list[Case | Trouble]) -> None:
            with hurt_job(changes) as job:
                for case in cases:
                    job.wait("the step duration is known", lambda status: "step" in _paces(status))
                    between = STEPS_BETWEEN[isinstance(case, Case) and case.replaces]
                    job.wait_step(int(job.status().get("progress", {}).get("highestStep") or 0) + between)
                    done = endure(job, case) if isinstance(case, Trouble) else inject(job, case)
                    with writing:
                        add(record, done, made)
                        write(record)
                    progress.update(task, advance=1, description=case.name)

        for site in dict.fromkeys(case.site for case in left):
            cases = [case for case in left if case.site is site]
            at_once = 2 if site in MOSTLY_WAIT else 1
            several = ceil(len(cases) / MOST_OF_A_JOB[site]) if site in MOST_OF_A_JOB else at_once
            with site() as changes, ThreadPoolExecutor(at_once) as threads:
                for found in [threads.submit(hurt, changes, cases[first::several]) for first in range(several)]:
                    found.result()
    print((ROOT / "docs" / "failures.md").read_text())


@contextmanager
def hurt_job(changes: dict[str, Any]) -> Iterator[jobs.TrainingJob]:
    """Run a job that trains until the context exits."""
    namespace = f"failures-{uuid.uuid4().hex[:8]}"
    kubectl("create", "namespace", namespace)
    for beside in (jobs.SECRET, jobs.SCRIPTS):
        kubectl("apply", "-n", namespace, "-f", "-", stdin=beside)
    body = jobs.tiny("target", namespace, steps=10_000_000, watchdog={"restarts": {"max": 1000}})
    body["spec"] = jobs.merge(body["spec"], changes)
    kubectl("apply", "-n", namespace, "-f", "-", stdin=body)
    try:
        yield jobs.TrainingJob(kubectl, namespace, "target", {})
    finally:
        kubectl("delete", "namespace", namespace, "--wait=false", check=False)


def install() -> None:
    """Install the chart with fault injection enabled and the latest operator image."""
    words = ["upgrade", "--install", "deepseekjob", str(ROOT / "charts/deepseekjob"), "-n", "deepseekjob-system"]
    helm = [
        str(CACHE / "bin/current/helm"),
        *words,
        "--create-namespace",
        "--take-ownership",
        "--set",
        "chaos.allowed=true,trainerImage=ciuic/deepseek-train:latest",
        "--wait",
    ]
    environment = os.environ | {"KUBECONFIG": os.environ.get("KUBECONFIG") or str(CACHE / "run" / "admin.conf")}
    subprocess.run(helm, check=True, capture_output=True, env=environment)
    operator_anew()  # The tag may point to a newer image.


if __name__ == "__main__":
    main()
