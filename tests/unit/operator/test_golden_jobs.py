"""Today's operator takes over the jobs that earlier commits were running, and continues their runs."""

import base64
import json
import zlib
from dataclasses import replace
from datetime import datetime
from typing import Any

import msgspec
import pytest

from ciuic_agent.checkpoints.run_scanner import RunScanner
from ciuic_api import records
from ciuic_api.status.job import State
from ciuic_api.stored_status import unpack_status
from ciuic_api.wire.messages import AgentState, RunState
from ciuic_operator import planner
from ciuic_operator.connections.kube.objects import parse_pod
from ciuic_operator.controller.parse_job import SpecSource, parse
from ciuic_operator.model.revision import list_changed_fields
from ciuic_operator.model.world import World
from ciuic_operator.pods.builder import build_rank_pod
from ciuic_store.repository import CheckpointRepository
from tests.support import builders
from tests.support.golden_jobs import GoldenCluster, find_losses, golden
from tools.processes.jobs import read_agent_config

__all__ = ["golden"]
JOBS = ("script", "trainer", "finished", "uploaded")
NEW_IMAGES = {"default_image": "ciuic/deepseek-train:next", "agent_image": "ciuic/deepseekjob-agent:next"}
RECORD_MODELS = {
    "spec": records.AcceptedSpec,
    "history": records.History,
    "ranks": records.RankTable,
    "failures": records.Failures,
}


def unpack_data(data: str) -> Any:
    return json.loads(zlib.decompress(base64.b64decode(data)))


@pytest.mark.parametrize("name", JOBS)
def test_spec_and_packed_status_are_read_whole(golden: GoldenCluster, name: str) -> None:
    body = golden.read_job(name)
    parsed = parse(body, **NEW_IMAGES)
    assert (parsed.stored.error, parsed.job.problems, parsed.job.unknown_fields) == ("", (), ())
    assert "data" in body["status"]["internal"]
    status = parsed.stored.status.to_json()
    assert list(find_losses(unpack_data(body["status"]["internal"]["data"]), status)) == []
    assert list(find_losses(unpack_status(body["status"]), status)) == []


def test_failure_is_joined_from_its_packed_and_its_visible_fields(golden: GoldenCluster) -> None:
    (failure,) = parse(golden.read_job("script")).job.status.failure_history
    assert (failure.reason, failure.rank, failure.attempt) == ("RankKilled", 0, 1)


@pytest.mark.parametrize("name", JOBS)
def test_records_are_read_whole_and_the_accepted_spec_is_the_jobs(golden: GoldenCluster, name: str) -> None:
    body = golden.read_job(name)
    contents = {}
    for record in golden.list_objects(name, records.RECORD_KIND):
        part = record["metadata"]["name"].removeprefix(f"{name}.")
        contents[part] = records.parse_record(record, body["metadata"]["uid"], RECORD_MODELS[part])
        assert list(find_losses(unpack_data(record["data"]), msgspec.to_builtins(contents[part]))) == []
    assert SpecSource.from_record(contents["spec"]) == parse(body).source


@pytest.mark.parametrize("name", JOBS)
def test_edit_of_the_ttl_during_the_upgrade_changes_no_other_field(golden: GoldenCluster, name: str) -> None:
    body = golden.read_job(name)
    stored = {record["metadata"]["name"]: record for record in golden.list_objects(name, records.RECORD_KIND)}
    accepted = records.parse_record(stored[f"{name}.spec"], body["metadata"]["uid"], records.AcceptedSpec)
    body["spec"].setdefault("runPolicy", {})["ttlSecondsAfterFinished"] = 86400
    body["metadata"]["generation"] += 1
    job = parse(body, **NEW_IMAGES, accepted=SpecSource.from_record(accepted)).job
    assert list_changed_fields(job.status.revision, job.revision) == []


def observe(golden: GoldenCluster, name: str) -> World:
    """Return what the operator sees once the agent of a training job has connected again."""
    job = parse(golden.read_job(name), **NEW_IMAGES).job
    (body,) = golden.list_objects(name, "Pod")
    record = parse_pod(json.dumps(body).encode())
    assert record.belongs_to(job)
    cluster = read_agent_config(body).cluster
    attempt = job.status.attempt
    owner = builders.Owner(uid=job.uid, cluster=cluster, attempt=attempt)
    report = builders.training_report(0, attempt, job.status.step + 1, run=builders.run_state(attempt, owner=owner))
    world = builders.world(job, (record.pod,), {0: report}, server_identity=record.pod.server_identity)
    return replace(world, cluster=cluster, now=datetime.fromisoformat(job.status.state_since))


@pytest.mark.parametrize("name", ["script", "trainer"])
def test_running_job_is_not_restarted(golden: GoldenCluster, name: str) -> None:
    world = observe(golden, name)
    before = world.job.status
    plan = planner.plan(world)
    assert (plan.status.state, plan.status.attempt, plan.actions) == (State.RUNNING, before.attempt, ())
    assert plan.status.last_committed == before.last_committed
    # The hashes may differ between versions. They must become today's, or the next edit would replace the pods.
    assert (plan.status.revision, plan.status.revision.generation) == (world.job.revision, before.revision.generation)
    assert [warning.reason for warning in plan.status.warnings] == []
    assert [directive.attempt for directive in plan.directives.values()] == [before.attempt]


def test_complete_job_stays_complete(golden: GoldenCluster) -> None:
    job = parse(golden.read_job("finished"), **NEW_IMAGES).job
    plan = planner.plan(builders.world(job))
    assert (plan.status.state, plan.actions) == (State.COMPLETE, ())


def recreate(golden: GoldenCluster, name: str, **training: Any) -> tuple[World, RunState]:
    """Submit a deleted job again, and let its first agent scan the run."""
    body = golden.read_job(name)
    (pod,) = golden.list_objects(name, "Pod")
    cluster = read_agent_config(pod).cluster
    body["metadata"]["uid"] = builders.UID
    body["spec"].get("training", {}).update(training)
    del body["status"]
    job = parse(body, **NEW_IMAGES).job
    created = planner.plan(builders.world(job))
    job = replace(job, status=created.status)

    config = read_agent_config(build_rank_pod(job, 0, 0, replace(builders.PLATFORM, cluster=cluster)))
    run = CheckpointRepository(*golden.open_store(name), compatibility_key=config.compatibility_key, job_uid=job.uid)
    scanner = RunScanner(config, "boot", run)
    scanner.scan(0)
    report = builders.report(0, 0, AgentState.QUIESCED, run=scanner.run_state)
    world = builders.world(job, (builders.pod(0),), {0: report}, owner_alive=False)
    return replace(world, cluster=cluster), scanner.run_state


@pytest.mark.parametrize("source", ["exported object", "job file"])
def test_recreated_job_with_a_weight_of_1_continues_its_run(golden: GoldenCluster, source: str) -> None:
    data = golden.read_job("trainer")["spec"]["training"]["data"]
    if source == "job file":  # The API server of 1429caf1 has added the second weight.
        data["sources"][1].pop("weight", None)
    world, run = recreate(golden, "trainer", data=data)
    assert (run.changed_settings, run.refused, len(run.manifests)) == ((), (), 2)
    plan = planner.plan(world)
    assert (plan.status.attempt, plan.status.run_start) == (2, None), plan.message


def test_recreated_job_with_another_setting_is_refused(golden: GoldenCluster) -> None:
    world, _ = recreate(golden, "trainer", weightDecay=0.5)
    plan = planner.plan(world)
    assert plan.reason == "RunHasOtherSettings" and "training.weightDecay" in plan.message


def test_attempts_of_a_script_keep_their_lineage(golden: GoldenCluster) -> None:
    _, run = recreate(golden, "script")
    assert [(link.attempt, link.parent) for link in run.attempts] == [(1, None), (2, 1)]
    assert ([checkpoint.attempt for checkpoint in run.manifests], run.refused) == ([2, 1], ())
