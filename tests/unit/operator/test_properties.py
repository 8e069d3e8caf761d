"""No job spec and no agent report raises an exception in parsing, planning, alerting or status serialization.

The examples are the same in every run. For a longer, random search, set HYPOTHESIS_EXAMPLES=5000.
"""

import json
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import is_dataclass, replace
from datetime import timedelta
from typing import Any

import msgspec
from hypothesis import HealthCheck, assume, example, given, settings
from hypothesis import strategies as st

from ciuic_api import names
from ciuic_api.spec.job import JobSpec
from ciuic_api.status.job import JobStatus
from ciuic_api.training.model import REQUIRED_CONFIG_FIELDS
from ciuic_api.wire import messages
from ciuic_api.wire.pacing import extract_triggers
from ciuic_operator import planner
from ciuic_operator.controller.parse_job import parse
from ciuic_operator.model.world import World
from ciuic_operator.outputs.alerts.formats import FORMATS
from ciuic_operator.outputs.alerts.triggers import detect_alerts
from ciuic_operator.pods.builder import build_rank_pod
from deepseekjob.errors import ClientError
from deepseekjob.manifests import validation as job_files
from tests.component.operator.job_bodies import body
from tests.support.builders import PATH, PLATFORM, world
from tests.support.schema_strategies import TEXT, Json, from_pod_type, from_schema, some_fields
from tests.unit.operator.outputs.alerts.samples import build_request, make_message
from tests.unit.operator.planner_cases.catalog import CASES
from tests.unit.operator.planner_cases.fixtures import HEALTHY
from tools.crd import model_schema

SETTINGS = settings(
    max_examples=int(os.environ.get("HYPOTHESIS_EXAMPLES", 50)),
    derandomize="HYPOTHESIS_EXAMPLES" not in os.environ,
    database=None,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
WORLDS = {row.name: row.world for row in CASES if row.world.agents} | {"healthy": HEALTHY}
SCENARIOS = st.sampled_from(sorted(WORLDS))

SPEC_FIELDS = {name: from_schema(node, {}) for name, node in model_schema(JobSpec)["properties"].items()}
ANNOTATIONS = some_fields({value: TEXT for name, value in vars(names).items() if name.startswith("ANNOTATION_")})
PROTOCOL_TYPES = msgspec.json.schema(messages.Report)["$defs"]
REPORT_FIELDS = {
    name: from_schema(node, PROTOCOL_TYPES) for name, node in PROTOCOL_TYPES["Report"]["properties"].items()
}
SCALAR_FIELDS = {
    name: from_schema(node, {})
    for message_type in PROTOCOL_TYPES.values()
    for name, node in message_type.get("properties", {}).items()
    if "$ref" not in str(node)
}


def reconcile_repeatedly(current: World) -> None:
    """Plan three times as the clock advances, and serialize everything that the operator would send."""
    for elapsed_seconds in (0, 1, 700):
        current = replace(current, now=current.now + timedelta(seconds=elapsed_seconds))
        plan = planner.plan(current)
        for directive in plan.directives.values():
            messages.decode_directive(messages.encode(directive))
        status = JobStatus.model_validate_json(json.dumps(plan.status.to_json(), allow_nan=False))
        job = replace(current.job, status=status)
        for alert in detect_alerts(job, current.job.status, current.now):
            for receiver_type in FORMATS:
                build_request(receiver_type, make_message(alert, language="en"))
                build_request(receiver_type, make_message(alert, language="zh"))
        current = replace(current, job=job)


def process_new_job(job_body: Json) -> None:
    """Pass a job through the CLI's checks, the parser, the planner and pod rendering."""
    with suppress(ClientError):
        job_files.validate_job(job_body, "job.yaml")
    job = parse(job_body).job
    reconcile_repeatedly(world(job))
    if not job.pod_error:
        json.dumps(build_rank_pod(replace(job, avoid_nodes=("node7",)), names.SPARE, 0, PLATFORM), allow_nan=False)


def test_pretrained_model_with_a_partial_config_is_handled() -> None:
    training = {"model": {"pretrained": "owner/name", "config": {"rope_theta": 1e6}}}
    process_new_job(body({}, checkpoint={"path": PATH}, training=training))


@SETTINGS
@given(fields=some_fields(SPEC_FIELDS), annotations=ANNOTATIONS, scenario=SCENARIOS)
def test_any_spec_is_handled(fields: Json, annotations: Json, scenario: str) -> None:
    assume(fields.get("accelerator") != "Custom" or "customAccelerator" in fields)  # A CEL rule requires this.
    model = fields.get("training", {}).get("model", {})
    if "config" in model and "pretrained" not in model:  # Another one requires this.
        assume(model["config"].keys() >= set(REQUIRED_CONFIG_FIELDS))
    job_body = body({"annotations": annotations}, **({"checkpoint": {"path": PATH}} | fields))
    process_new_job(job_body)

    running = WORLDS[scenario]
    job_body["spec"]["nodes"] = running.job.spec.nodes
    parsed = parse(job_body)
    if parsed.source is not None:
        reconcile_repeatedly(replace(running, job=replace(parsed.job, uid=running.job.uid, status=running.job.status)))


@SETTINGS
@given(pod=from_pod_type("PodSpec"), container=from_pod_type("Container"))
def test_any_pod_template_is_rendered_or_rejected(pod: Json, container: Json) -> None:
    template = {"spec": {"containers": [container | {"name": names.CONTAINER}]} | pod}
    process_new_job(body(checkpoint={"path": PATH}, podTemplate=template))


def process_reports(current: World, edit: Callable[[int, messages.Report], object]) -> None:
    """Replace each agent's report with `edit(index, report)`, pass it through the wire format, and reconcile."""
    agents = dict(current.agents)
    for index, (pod_uid, agent) in enumerate(agents.items()):
        with suppress(msgspec.DecodeError):  # The server closes the connection and keeps the previous report.
            agents[pod_uid] = replace(agent, report=messages.decode_report(messages.encode(edit(index, agent.report))))
        extract_triggers(agents[pod_uid].report)
    reconcile_repeatedly(replace(current, agents=agents))


def overwrite_fields(value: Any, overrides: Json) -> Any:
    """Set the named fields at any depth of a message, without checking their types."""
    if isinstance(value, tuple):
        return tuple(overwrite_fields(item, overrides) for item in value)
    if not isinstance(value, msgspec.Struct) and not is_dataclass(value):
        return value
    fields = msgspec.structs.asdict(value) if isinstance(value, msgspec.Struct) else vars(value)
    return {name: overrides.get(name, overwrite_fields(item, overrides)) for name, item in fields.items()}


@SETTINGS
@given(scenario=SCENARIOS, changes=st.lists(some_fields(REPORT_FIELDS), min_size=1, max_size=2))
@example(scenario="healthy", changes=[{"metrics": {"step": 10**400, "steps_per_second": 1.0}}])
@example(scenario="healthy", changes=[{"phase_times": [{"phase": "step", "count": 99, "p99_seconds": 1.7e308}]}])
def test_any_agent_report_is_handled(scenario: str, changes: list[Json]) -> None:
    process_reports(WORLDS[scenario], lambda index, report: msgspec.to_builtins(report) | changes[index % len(changes)])


@SETTINGS
@given(scenario=SCENARIOS, overrides=some_fields(SCALAR_FIELDS))
@example(scenario="checkpoints of another model", overrides={"compatibility_key": "[" * 5000})
def test_extreme_values_in_a_realistic_report_are_handled(scenario: str, overrides: Json) -> None:
    """The rest of the report stays consistent, so these values reach the rules that arbitrary reports rarely
    trigger."""
    process_reports(WORLDS[scenario], lambda _, report: overwrite_fields(report, overrides))
