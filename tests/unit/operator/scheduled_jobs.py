"""Builds jobs for a scheduler, and admits them."""

from dataclasses import replace
from typing import Any

from ciuic_api.names import Resource
from ciuic_api.schedulers import find_topology
from ciuic_api.schedulers.adapter import AnyScheduler, Context, Json
from ciuic_api.schedulers.kueue import (
    KUEUE,
    LABEL_QUEUE,
    RESOURCE_FLAVORS,
    Workload,
)
from ciuic_api.schedulers.volcano import HYPER_NODES
from ciuic_operator.model.world import Job
from ciuic_operator.pods.agent import Platform
from ciuic_operator.pods.builder import build_rank_pod
from tests.support import builders

PLATFORM = Platform(server_url="wss://operator", server_ca_pem="", cluster="here")
RACK = {"key": "example.com/rack"}
TOLERATION = {"key": "spot", "operator": "Exists"}
CLUSTER_OBJECTS: dict[Resource, list[Json]] = {
    RESOURCE_FLAVORS: [
        {"metadata": {"name": "spot"}, "spec": {"nodeLabels": {"pool": "spot"}, "tolerations": [TOLERATION]}}
    ],
    HYPER_NODES: [{"spec": {"tierName": "spine"}}],
}


def make_job(queue: str = "", **spec: Any) -> Job:
    return replace(builders.job(), spec=builders.spec(**spec), labels={LABEL_QUEUE: queue})


def make_context(job: Job, scheduler: AnyScheduler) -> Context:
    async def list_objects(resource: Resource) -> list[Json]:
        return CLUSTER_OBJECTS.get(resource, [])

    return Context(
        request=job.scheduler_request,
        job_uid=job.uid,
        group_name="tiny-1",
        topology=find_topology(job.scheduler_request, scheduler),
        pod=build_rank_pod(job, 0, 0, PLATFORM),
        has_succeeded=False,
        job_message="",
        now=builders.NOW,
        list_objects=list_objects,
    )


async def admit(job: Job) -> Workload:
    body = await KUEUE.build_group(make_context(job, KUEUE))
    return KUEUE.read_group(body, name="w", settings="")
