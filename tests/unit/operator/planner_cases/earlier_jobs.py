"""Planner test cases for a job that reads the results of another one."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

from ciuic_api.reasons import Reason
from ciuic_api.schedulers.adapter import GroupOperation
from ciuic_api.schedulers.kueue import KUEUE
from ciuic_api.status.job import JobStatus
from ciuic_api.status.waits import AwaitedOutcome
from ciuic_operator import planner
from ciuic_operator.controller.producers import ProducerIndex
from ciuic_operator.model.plan import CreatePod, DeletePod, Plan
from ciuic_operator.model.status import timestamp
from ciuic_operator.model.world import Job, SchedulerState, World
from tests.support.builders import NOW, PATH, PODS, State, job, replace, restarting, world
from tests.unit.operator.planner_cases.admission import changes, queued, with_group
from tests.unit.operator.planner_cases.fixtures import Case, message_contains

RESULTS = f"{PATH}/team/first/results"
COMPLETE = JobStatus(state=State.COMPLETE, attempt=1, results_uri=f"{RESULTS}/")
TRAINING = JobStatus(state=State.RUNNING, attempt=1)


def script(
    name: str, status: JobStatus | None = None, *sources: str, run: str = "", age: int = 60, **job_fields: Any
) -> Job:
    datasets = [{"source": source, "path": f"/data/{index}/"} for index, source in enumerate(sources)]
    checkpoint = {"path": PATH, "run": f"team/{run or name}"}
    base = job(status, command=["python", "x.py"], checkpoint=checkpoint, datasets=datasets or None, **job_fields)
    return replace(base, name=name, uid=f"uid-{name}", created_at=NOW - timedelta(seconds=age))


def among(subject: Job, *others: Job, **fields: Any) -> World:
    index = ProducerIndex()
    for other in (subject, *others):
        index.update(other)
    return world(subject, producers=index.list_producers(subject), **fields)


def reading(source: str, *others: Job) -> World:
    return among(script("tiny", None, source), *others)


def later(base: World, seconds: int, *others: Job) -> World:
    """Return the job some time after a pass, among other jobs."""
    subject = replace(base.job, status=planner.plan(base).status)
    return replace(among(subject, *others), now=base.now + timedelta(seconds=seconds))


def edited(base: World, changed: Job, *others: Job) -> World:
    return replace(among(replace(changed, status=planner.plan(base).status), *others), now=base.now)


def records(outcome: AwaitedOutcome) -> Callable[[Plan], bool]:
    return lambda plan: [(entry.name, entry.outcome) for entry in plan.status.earlier_jobs] == [("first", outcome)]


def mounting(path: str, claim: str = "shared", **mount: str) -> dict[str, Any]:
    container = {"name": "trainer", "volumeMounts": [{"name": "data", "mountPath": path, **mount}]}
    volume = {"name": "data", "persistentVolumeClaim": {"claimName": claim}}
    return {"spec": {"volumes": [volume], "containers": [container]}}


def fine_tune(model: str = "owner/model", pod_template: Any = None, **training: Any) -> Job:
    training = {"steps": 10, "model": {"pretrained": model}, "data": {"path": "owner/data"}, **training}
    return job(training=training, podTemplate=pod_template)


def exporting(**fields: Any) -> Job:
    return replace(fine_tune(**fields), name="first", uid="uid-first", status=TRAINING)


def holds_nothing(plan: Plan) -> bool:
    has_pods = any(isinstance(action, CreatePod) for action in plan.actions)
    return not has_pods and plan.status.start_time is None and "job first" in plan.message


FIRST = script("first", TRAINING)
WAITING = reading(RESULTS, FIRST)
ALONE = reading(RESULTS)
FAILED = script("first", JobStatus(state=State.FAILED, attempt=1))
EXPIRED = later(reading(RESULTS, FAILED), 15)
SUCCEEDED = later(WAITING, 1, script("first", COMPLETE))
READER = script("tiny", None, RESULTS)
RESTARTED = replace(READER, restart_request="now")
SUSPENDED = script("tiny", None, RESULTS, runPolicy={"suspend": True})
LAST_NIGHT = script("old", COMPLETE, run="first", age=900)
RETRIED = among(script("tiny", JobStatus(state=State.PENDING, attempt=2), RESULTS), FIRST)
ON_VOLUME = exporting(export={"path": "/out/model"}, pod_template=mounting("/out", subPath="team"))
WAITS, BLOCKED, STARTS = Reason.WAITING_FOR_JOB, Reason.EARLIER_JOB_BLOCKED, Reason.CREATING_PODS

CASES: tuple[Case, ...] = (
    Case("a job waits for the results that it reads", WAITING, WAITS, holds_nothing),
    Case("a job waits for one file of the results", reading(f"{RESULTS}//out/model.pt", FIRST), WAITS, holds_nothing),
    Case("a longer name is another address", reading(f"{RESULTS}-old", FIRST), STARTS),
    Case("a job starts after the other one", SUCCEEDED, STARTS, records(AwaitedOutcome.SUCCEEDED)),
    Case("a job that has started waits no more", among(script("tiny", restarting(), RESULTS), FIRST), STARTS),
    Case("a job whose address was corrected before its start waits", RETRIED, WAITS, holds_nothing),
    Case("a retried job starts after the other one", later(RETRIED, 1, script("first", COMPLETE)), STARTS),
    Case(
        "a retried job that has started before waits no more",
        among(
            script("tiny", JobStatus(state=State.PENDING, attempt=2, last_start_time=timestamp(NOW)), RESULTS), FIRST
        ),
        STARTS,
    ),
    Case(
        "a waiting job asks for no quota",
        replace(queued(WAITING), schedulers={KUEUE: SchedulerState()}),
        WAITS,
        changes(),
    ),
    Case("a waiting job returns its quota", with_group(queued(WAITING)), WAITS, changes(GroupOperation.DELETE)),
    Case(
        "pods are deleted if the other job appears before the first attempt",
        among(script("tiny", JobStatus(next_incarnation=2), RESULTS), FIRST, pods=PODS),
        WAITS,
        lambda plan: sum(isinstance(action, DeletePod) for action in plan.actions) == 2,
    ),
    Case(
        "a failed job is named",
        reading(RESULTS, script("first", JobStatus(state=State.FAILED, attempt=1))),
        BLOCKED,
        holds_nothing,
    ),
    Case(
        "a job that has published nothing does not end the wait",
        reading(RESULTS, script("first", JobStatus(state=State.COMPLETE, attempt=1))),
        BLOCKED,
        message_contains("without publishing"),
    ),
    Case(
        "a job that is being deleted does not end the wait",
        reading(RESULTS, script("first", COMPLETE, deleting=True)),
        WAITS,
        holds_nothing,
    ),
    Case(
        "the newest job with an address counts",
        reading(RESULTS, script("old", COMPLETE, run="first", age=900), FIRST),
        WAITS,
        holds_nothing,
    ),
    Case(
        "an older job with the address does not count",
        reading(RESULTS, script("first", COMPLETE), script("old", TRAINING, run="first", age=900)),
        STARTS,
    ),
    Case(
        "jobs that wait for each other say so",
        reading(
            RESULTS,
            script("first", None, f"{PATH}/team/third/results/"),
            script("third", None, f"{PATH}/team/tiny/results/"),
        ),
        BLOCKED,
        message_contains("job first wait for each other"),
    ),
    Case("a job may read its own earlier results", reading(f"{PATH}/team/tiny/results"), STARTS),
    Case("other data costs no wait", reading("s3://results/data"), STARTS),
    Case("results without a job are awaited", later(ALONE, 29), WAITS, message_contains(RESULTS)),
    Case("results without a job are read after 30 s", later(ALONE, 30), STARTS),
    Case("the 30 s are not repeated", later(later(ALONE, 30), 1), STARTS),
    Case("a job that appears late is awaited", later(later(ALONE, 20, FIRST), 900, FIRST), WAITS, holds_nothing),
    Case("a job that has disappeared gets 30 s to return", later(later(WAITING, 900), 29), WAITS),
    Case("a job that stays deleted blocks", later(later(WAITING, 900), 30), BLOCKED, holds_nothing),
    Case("a failed job that expires still blocks", later(EXPIRED, 900), BLOCKED, records(AwaitedOutcome.PENDING)),
    Case("the message says what ends a wait", EXPIRED, BLOCKED, message_contains("Only a success", "edit", "restart")),
    Case("an older success does not replace a deleted job", later(EXPIRED, 1, LAST_NIGHT), BLOCKED, holds_nothing),
    Case("a new job takes the place of a deleted one", later(EXPIRED, 1, replace(FIRST, uid="new")), WAITS),
    Case("a new success ends the wait", later(EXPIRED, 1, script("new", COMPLETE, run="first", age=5)), STARTS),
    Case("a recorded success outlasts its job", later(SUCCEEDED, 1), STARTS),
    Case("a recorded success may expire", later(SUCCEEDED, 1, script("first", COMPLETE, deleting=True)), STARTS),
    Case(
        "an older failure does not undo a success",
        later(SUCCEEDED, 1, script("old", FAILED.status, run="first", age=900)),
        STARTS,
    ),
    Case("a newer job undoes a success", later(SUCCEEDED, 1, script("new", TRAINING, run="first", age=0)), WAITS),
    Case("another input ends the wait", edited(EXPIRED, script("tiny", None, "s3://data/model")), STARTS),
    Case("a narrower input does not", edited(EXPIRED, script("tiny", None, f"{RESULTS}/final")), BLOCKED),
    Case("a restart ends the wait", edited(EXPIRED, RESTARTED), STARTS, records(AwaitedOutcome.SKIPPED)),
    Case("a wait stays ended", later(edited(WAITING, RESTARTED, FIRST), 1, FIRST), STARTS),
    Case("a copied restart request ends no wait", later(among(RESTARTED, FIRST), 1, FIRST), WAITS),
    Case("a suspended job sees a failure too", later(edited(among(SUSPENDED, FAILED), READER), 30), BLOCKED),
    Case("a job that reads a whole run waits", reading(f"{PATH}/team/first", FIRST), WAITS, holds_nothing),
    Case("a waiting job does not poll", WAITING, WAITS, lambda plan: plan.recheck_after >= 600),
    Case("the 30 s end with a pass", later(ALONE, 20), WAITS, lambda plan: plan.recheck_after == 10),
    Case(
        "a fine-tune waits for the export that is its model",
        among(fine_tune(f"{PATH}/team/tiny/export"), exporting()),
        WAITS,
        holds_nothing,
    ),
    Case(
        "a fine-tune waits for the results that are its data",
        among(fine_tune(data={"path": f"{RESULTS}/*.jsonl"}), FIRST),
        WAITS,
        holds_nothing,
    ),
    Case(
        "an export on a volume is found under another mount path",
        among(fine_tune("/in/team/model", mounting("/in")), ON_VOLUME),
        WAITS,
        holds_nothing,
    ),
    Case(
        "the same path on another volume is another address",
        among(fine_tune("/out/model", mounting("/out", "other", subPath="team")), ON_VOLUME),
        STARTS,
    ),
)
