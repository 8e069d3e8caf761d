"""These pure functions parse and validate a DeepSeekJob object from the API server.

Parsing always yields a Job. Fields that this version does not know are ignored. If the current spec cannot be used, the
job is built from the last accepted one, with the current run policy, so that suspension and deadlines always apply:

- A job that is training continues in full, including the replacement of pods, and a warning names the error.
- Any other job keeps its pods but gets no new ones until the spec is corrected, because its user expects the edit to
  apply.

An edit is a difference between the hashes of the current spec and those of the accepted one. The stored hashes may come
from a version with other defaults, so they are computed again. They are used only if the accepted spec is not known.

Without an accepted spec, a placeholder stands in for a spec that cannot be parsed. The planner then refuses a new job,
and a job that has pods is reported as unmanaged.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any

from pydantic import ValidationError

from ciuic_api import names
from ciuic_api.reasons import Reason
from ciuic_api.records import AcceptedSpec
from ciuic_api.restart_request import RestartOptions
from ciuic_api.schedulers import ANNOTATION_PREFIXES, find_scheduling_errors
from ciuic_api.schema import describe_invalid_field
from ciuic_api.spec.checkpoint import CHECKPOINT_URI_PATTERN, PVC_SCHEME, S3, Checkpoint
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.job_class import apply_class, awaits_class
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_api.spec.size_limits import find_size_error
from ciuic_api.spec.validation import find_pod_errors, find_setting_errors, limit_metadata
from ciuic_api.status.job import JobStatus, State
from ciuic_operator.model.revision import compute_revision, list_outdated_fields
from ciuic_operator.model.status import update_status
from ciuic_operator.model.world import Job
from ciuic_operator.planner.lifecycle.validation import find_spec_problem

from .stored_fields import StoredStatus, read_known_fields, read_status

MAX_AVOIDED_NODES = 64
NO_IMAGE = (
    "spec.image is missing and the operator has no default image; set spec.image to your trainer image, or ask an"
    " administrator to set the chart value trainerImage or to install a release that was built without TRAINER=0"
)
PLACEHOLDER = JobSpec(nodes=1, image="unreadable", command=("unreadable",))
"""No pod is created from this spec, because its job is marked invalid."""
STORE_FIELDS = {"run", "secret_name", "s3", "transfer_concurrency", "keep"}
"""These fields of `spec.checkpoint` apply only to a store."""
TRAINING_STATES = (State.STARTING, State.RUNNING, State.RESTARTING)


@dataclass(frozen=True)
class SpecSource:
    """A spec as the user and the job's class give it, before the image and the checkpoint settings are resolved."""

    generation: int
    spec: JobSpec

    def to_record(self) -> AcceptedSpec:
        return AcceptedSpec(self.generation, self.spec.model_dump(mode="json", by_alias=True, exclude_unset=True))

    @staticmethod
    def from_record(record: AcceptedSpec) -> "SpecSource | None":
        spec, _, _ = _parse_spec(record.spec)
        return SpecSource(record.generation, spec) if spec is not None else None


@dataclass(frozen=True)
class Refusal:
    """Why the API server refused the pods of one generation of a spec in a dry run."""

    generation: int
    message: str


@dataclass(frozen=True, kw_only=True)
class ParsedJob:
    job: Job
    version: str
    """The job was parsed from this resourceVersion."""
    stored: StoredStatus
    source: SpecSource | None
    """The spec that `job` was built from: the current one or the last accepted one. It is None for the placeholder."""
    lacks_accepted_spec: bool = False
    """Whether the current spec is edited or cannot be used, and the record of the accepted one may exist."""
    is_update: bool = False
    """Whether the current spec has no known problem and would replace the pods of a job that is training."""
    accepted: SpecSource | None = None
    """The last accepted spec, if it is known."""
    awaits_class: bool = False

    def explain_unmanaged(self, has_pods: bool) -> str | None:
        """Return why the planner must not act on this job, or None if it may."""
        if self.stored.error:
            return self.stored.error
        if self.source is None and (has_pods or self.job.status.attempt > 0):
            return f"its last accepted spec is not available, and {self.job.problems[0][1]}"
        return None


def parse(
    body: Mapping[str, Any],
    default_image: str = "",
    agent_image: str = "",
    accepted: SpecSource | None = None,
    spec_error: str = "",
    refusal: Refusal | None = None,
) -> ParsedJob:
    """Parse a job from its current spec, or else from the `accepted` one, or else from the placeholder.

    The job cache calls this for each new version. With `spec_error`, the current spec is treated as unreadable for that
    reason. `refusal` counts as an error in the spec until the next edit.
    """
    stored = read_status(body.get("status") or {})
    spec = None
    error = spec_error
    if not spec_error:
        body = apply_class(body)
        spec, unknown_fields, error = _parse_spec(body.get("spec"))
    metadata = body["metadata"]
    status = stored.status
    generation = int(metadata.get("generation", 0))
    is_training = status.state in TRAINING_STATES
    build_job = partial(_build_job, metadata, default_image, agent_image)
    result = partial(
        ParsedJob, version=str(metadata["resourceVersion"]), stored=stored, awaits_class=awaits_class(body)
    )
    if accepted is not None and (status.revision is None or accepted.generation < status.revision.generation):
        accepted = None  # The pods may have been built from a later spec.

    # A readable spec is used, unless it would replace working pods with invalid ones.
    if spec is not None:
        source = SpecSource(generation, spec)
        if status.revision is not None and status.revision.generation == generation:
            accepted = source  # It can differ from its record, because the API server adds the defaults of a new CRD.
        job = build_job(_hash_again(status, accepted), spec)
        job = replace(job, revision=compute_revision(spec, generation), unknown_fields=unknown_fields)
        refused = status.class_error
        if refusal is not None and refusal.generation == generation:
            refused = refusal.message
        if refused:
            job = replace(job, problems=((Reason.INVALID_SPEC, refused), *job.problems))
        lacks_accepted_spec = accepted is None and status.revision is not None and status.next_incarnation > 0
        current = result(job=job, source=source, accepted=accepted, lacks_accepted_spec=lacks_accepted_spec)
        if not is_training or not list_outdated_fields(job):
            return current
        problem = find_spec_problem(job)
        if problem is None:
            return replace(current, is_update=True)
        if accepted is None:
            return current
        _, error = problem

    if accepted is None:
        job = build_job(status, _apply_live_settings(PLACEHOLDER, body.get("spec")))
        job = replace(job, problems=((Reason.INVALID_SPEC, error),))
        return result(job=job, source=None, lacks_accepted_spec=status.next_incarnation > 0)

    job = build_job(status, _apply_live_settings(accepted.spec, body.get("spec")))
    if is_training:
        error = f"The last edit is not applied because the spec is invalid: {error}"
    else:
        job = replace(job, pod_error=error)
    problems = tuple(dict.fromkeys(((Reason.INVALID_SPEC, error), *job.problems)))
    return result(job=replace(job, problems=problems), source=accepted, accepted=accepted)


def _hash_again(status: JobStatus, accepted: SpecSource | None) -> JobStatus:
    """Return the status with this version's hashes of the accepted spec.

    If they are new, the spec counts as not saved, so the next pass writes both its record and the status.
    """
    if accepted is None or status.revision is None or accepted.generation != status.revision.generation:
        return status  # A record is written before its status, so it can be one edit ahead.
    revision = compute_revision(accepted.spec, accepted.generation)
    if revision == status.revision:
        return status
    return update_status(status, revision=revision, saved_generation=None)


def _apply_live_settings(spec: JobSpec, raw_spec: Any) -> JobSpec:
    """Take the run policy and the alert routes from a spec that cannot be used as a whole.

    The CRD limits their size.
    """
    live = {key: raw_spec[key] for key in ("runPolicy", "alerts") if key in (raw_spec or ())}
    current = JobSpec.read_leniently({"nodes": 1, **live})
    return spec.model_copy(update={"run_policy": current.run_policy, "alerts": current.alerts})


def _build_job(meta: Mapping[str, Any], default_image: str, agent_image: str, status: JobStatus, spec: JobSpec) -> Job:
    """Resolve the settings that have several sources, and collect all errors in the order in which they are
    reported."""
    namespace = str(meta["namespace"])
    name = str(meta["name"])
    labels, annotations, metadata_error = limit_metadata(meta)

    pod_errors = find_pod_errors(spec)
    own_image = None
    uses_trainer_image = False
    if not pod_errors:
        own_image = spec.image or find_trainer_container(spec.pod_template or {}).get("image")
        # A job may leave out the chart's digest. Another tag may be a user's own build.
        uses_trainer_image = not own_image or own_image in (default_image, default_image.partition("@")[0])
        # The recorded image comes before the default, so that a chart upgrade does not mix images within a job.
        if image := own_image or status.image or default_image:
            spec = spec.model_copy(update={"image": image})
        else:
            pod_errors.append(NO_IMAGE)
    pod_error = " | ".join(pod_errors)

    has_explicit_run = spec.checkpoint is not None and spec.checkpoint.run is not None
    checkpoint, checkpoint_error = _resolve_checkpoint(spec.checkpoint, annotations, names.default_run(namespace, name))
    spec = spec.model_copy(update={"checkpoint": checkpoint})
    avoid_nodes, avoid_error = _parse_avoid_nodes(annotations)
    restart_request, restart_options, restart_error = _parse_restart(annotations)
    watchdog, watchdog_error = _resolve_watchdog(spec, labels)

    errors = [metadata_error, checkpoint_error, _find_s3_error(spec), *find_setting_errors(spec), pod_error]
    if not pod_error:  # These checks read the pod template.
        errors.append(_find_device_count_error(spec))
        errors += find_scheduling_errors(spec.build_scheduler_request(labels, annotations))
    errors += [avoid_error, restart_error, watchdog_error]
    if spec.elastic is not None and not watchdog:
        errors.append(f'elastic has no effect without automatic restarts; add the label {names.LABEL_WATCHDOG}: "true"')

    return Job(
        namespace=namespace,
        name=name,
        uid=str(meta["uid"]),
        generation=int(meta.get("generation", 0)),
        created_at=datetime.fromisoformat(meta["creationTimestamp"]),
        spec=spec,
        status=status,
        watchdog=watchdog,
        agent_image=status.agent_image or agent_image,
        uses_trainer_image=uses_trainer_image,
        is_trainer_repository=uses_trainer_image or _get_repository(spec.image or "") == _get_repository(default_image),
        has_explicit_image=bool(own_image),
        has_explicit_run=has_explicit_run,
        labels=labels,
        owner=annotations.get(names.ANNOTATION_OWNER, "")[: names.MAX_REQUEST_CHARACTERS] or None,
        take_over=annotations.get(names.ANNOTATION_TAKE_OVER, ""),
        avoid_nodes=avoid_nodes,
        save_request=annotations.get(names.ANNOTATION_SAVE, "")[: names.MAX_REQUEST_CHARACTERS],
        restart_request=restart_request,
        restart_options=restart_options,
        scheduler_annotations={key: text for key, text in annotations.items() if key.startswith(ANNOTATION_PREFIXES)},
        deleting="deletionTimestamp" in meta,
        problems=tuple((Reason.INVALID_SPEC, error) for error in errors if error),
        pod_error=pod_error,
    )


def _get_repository(image: str) -> str:
    """Return an image reference without its tag and digest."""
    registry, slash, name = image.partition("@")[0].rpartition("/")
    return f"{registry}{slash}{name.partition(':')[0]}"


def _parse_spec(raw_spec: Any) -> tuple[JobSpec | None, tuple[str, ...], str]:
    """Return the spec and the names of its unknown fields, or None and an error message."""
    if size_error := find_size_error(raw_spec):
        return None, (), size_error
    try:
        return *read_known_fields(JobSpec, raw_spec), ""
    except ValidationError as error:
        return None, (), _format_validation_error(error)


def _format_validation_error(error: ValidationError) -> str:
    """Format the first validation error as a message with the field, its value, the problem and the remedy."""
    first = error.errors(include_url=False)[0]
    more = f" (and {error.error_count() - 1} more)" if error.error_count() > 1 else ""
    if first["type"] == "value_error":  # Our own validators state the remedy.
        return f"{describe_invalid_field(first, 'spec')}{more}"
    action = "add" if first["type"] == "missing" else "change"
    return f"{describe_invalid_field(first, 'spec')}{more}; {action} it and apply the job again"


def _resolve_checkpoint(
    checkpoint: Checkpoint | None, annotations: Mapping[str, str], default_run: str
) -> tuple[Checkpoint | None, str | None]:
    """Apply the checkpoint path annotation and the default run name. Return the checkpoint settings and any error."""
    key = names.ANNOTATION_CHECKPOINT_PATH
    path = annotations.get(key)
    if path is not None:
        subject = f"annotation {key} is {path!r}"
        if not re.fullmatch(CHECKPOINT_URI_PATTERN, path):
            return checkpoint, f"{subject}; use an S3 URL such as s3://my-bucket/deepseek-ckpts, or pvc://my-claim/dir"
        if checkpoint is not None and checkpoint.path not in (None, path):
            remedy = "make them equal or remove one of the two"
            return checkpoint, f"{subject} but spec.checkpoint.path is {checkpoint.path!r}; {remedy}"
        checkpoint = (checkpoint or Checkpoint()).model_copy(update={"path": path})
    if checkpoint is None:
        return None, None
    if checkpoint.path is None:
        given = checkpoint.model_dump(include=STORE_FIELDS, by_alias=True, exclude_defaults=True)
        if unused := ", ".join(f"checkpoint.{name}" for name in given):
            error = f"spec.checkpoint.path is missing, so {unused} would have no effect; set it, or remove them"
            return checkpoint, error
    if checkpoint.run is None:
        checkpoint = checkpoint.model_copy(update={"run": default_run})
    return checkpoint, None


def _find_device_count_error(spec: JobSpec) -> str | None:
    """Return an error if the pod requests more devices than it has ranks, because the built-in trainer uses one per
    rank."""
    resource = spec.vendor.resource
    limits = find_trainer_container(spec.effective_template).get("resources", {}).get("limits", {})
    count = str(limits.get(resource))
    if spec.training is None or not count.isdecimal() or int(count) <= spec.ranks_per_node:
        return None
    field = "resources" if resource in ((spec.resources or {}).get("limits") or ()) else "podTemplate"
    return (
        f"{field} requests {count} {resource} but ranksPerNode is {spec.ranks_per_node}, and each rank uses one"
        f" device; set ranksPerNode: {count} and remove {resource} from {field}"
    )


def _find_s3_error(spec: JobSpec) -> str | None:
    """Return an error if an input needs the S3 settings of a missing store, or if nothing uses these settings."""
    checkpoint = spec.checkpoint
    url = _find_s3_input(spec)
    if checkpoint is None or checkpoint.path is None:
        if url:
            return f"access to {url} uses the S3 settings of spec.checkpoint, which has no path; set checkpoint.path"
        return None
    has_s3_settings = checkpoint.secret_name is not None or checkpoint.s3 != S3()
    if has_s3_settings and checkpoint.path.startswith(PVC_SCHEME) and not url:
        return f"checkpoint.s3 and checkpoint.secretName have no effect with {checkpoint.path}; remove them"
    return None


def _find_s3_input(spec: JobSpec) -> str | None:
    """Return the first S3 URL among the datasets, the training data, the pretrained model and the export, or None."""
    paths = [entry.source for entry in spec.datasets or ()]
    if training := spec.training:
        paths += [*training.data.paths(), training.eval.path or "", training.model.pretrained or ""]
        if training.export:
            paths.append(training.export.location)
    return next((path for path in paths if path.startswith("s3://")), None)


def _parse_avoid_nodes(annotations: Mapping[str, str]) -> tuple[tuple[str, ...], str | None]:
    """Parse the avoid-nodes annotation.

    Return its valid node names, and an error if any are invalid or there are too many.
    """
    nodes = names.parse_node_names(annotations.get(names.ANNOTATION_AVOID, ""))
    valid = tuple(name for name in nodes if names.OBJECT_NAME.fullmatch(name))[:MAX_AVOIDED_NODES]
    if len(nodes) > MAX_AVOIDED_NODES:
        detail = f"lists {len(nodes)} nodes"
    elif invalid := [name for name in nodes if name not in valid]:
        detail = f"contains the invalid node name {invalid[0][:80]!r}"
    else:
        return valid, None
    remedy = f"list at most {MAX_AVOIDED_NODES} names, as in node7,node9"
    return valid, f"annotation {names.ANNOTATION_AVOID} {detail}; {remedy}"


def _parse_restart(annotations: Mapping[str, str]) -> tuple[str, RestartOptions, str | None]:
    """Return the restart request, its options and any error. A request waits until its options can be read."""
    request = annotations.get(names.ANNOTATION_RESTART, "")
    try:
        options = RestartOptions.parse(annotations.get(names.ANNOTATION_RESTART_OPTIONS), request)
    except ValueError as error:
        message = f"annotation {names.ANNOTATION_RESTART_OPTIONS} is invalid ({error!s:.200}); correct or remove it"
        return "", RestartOptions(), message
    return request[: names.MAX_REQUEST_CHARACTERS], options, None


def _resolve_watchdog(spec: JobSpec, labels: Mapping[str, str]) -> tuple[bool, str | None]:
    """Return whether the watchdog is enabled, and any error. A "false" label overrides a spec.watchdog block."""
    label = labels.get(names.LABEL_WATCHDOG)
    has_block = spec.watchdog is not None
    if label is None:
        return has_block, None
    if label not in ("true", "false"):
        return has_block, f'label {names.LABEL_WATCHDOG} is "{label}"; use "true" or "false"'
    if label == "false" and has_block:
        return False, f'label {names.LABEL_WATCHDOG} is "false" but spec.watchdog is set; remove one of the two'
    return label == "true", None
