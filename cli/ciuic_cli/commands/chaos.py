"""The `chaos` subcommand, which injects a fault into a running job."""

from collections.abc import Sequence
from typing import Annotated

import typer

from ciuic.protocol.chaos import Chaos
from ciuic_api.names import AGENT_PYTHON, ANNOTATION_CHAOS
from ciuic_cli.common.console import print_result
from deepseekjob.cluster.job_summary import JobSummary, Json, find_rank_pod, get_annotations, summarize_job
from deepseekjob.cluster.kube import EXEC_TIMEOUT_SECONDS
from deepseekjob.errors import ClientError

from .options import ClusterOptions, JobName, print_watch_hint

INJECT_COMMAND = (AGENT_PYTHON, "-m", "ciuic_agent.chaos")


def inject_fault(
    fault: Annotated[Chaos, typer.Argument(help="Type of fault to inject.", metavar="FAULT")],
    name: JobName,
    rank: Annotated[int, typer.Option("--rank", "-r", min=0, help="Target rank; pod faults affect its pod.")] = 0,
    *,
    cluster_options: ClusterOptions,
) -> None:
    """Inject a fault into a job to test its recovery.

    Requires the chart value chaos.allowed=true.
    """
    cluster = cluster_options.connect()
    job = cluster.get_job(name)
    summary = summarize_job(job)
    if summary.is_finished:
        raise ClientError(f"{name} has finished ({summary.state}); cannot inject a fault")
    pod = find_target_pod(cluster.list_pods(job), summary, rank)
    target = f"rank {rank} (pod {pod['metadata']['name']}, node {pod['spec'].get('nodeName', 'none')})"
    if fault.targets_pod:
        cluster.delete_pod(pod["metadata"]["name"], evict=fault is Chaos.EVICT_POD)
    else:
        code, output = cluster.execute(
            pod["metadata"]["name"], (*INJECT_COMMAND, fault.value, str(rank)), EXEC_TIMEOUT_SECONDS
        )
        if code:
            raise ClientError(f"{output or f'exit code {code}'} ({target})")
    print_result(f"Injected a fault into {target}: {fault.value}")
    print_watch_hint(cluster, name)


def find_target_pod(pods: Sequence[Json], job: JobSummary, rank: int) -> Json:
    """Return the active pod of a rank. Raises ClientError if there is none or it does not allow fault injection."""
    pod = find_rank_pod(pods, job, rank)
    if get_annotations(pod).get(ANNOTATION_CHAOS) != "allowed":
        raise ClientError(
            f"pod {pod['metadata']['name']} was created with fault injection disabled; set the chart value"
            " chaos.allowed to true, then delete the pod or recreate the job"
        )
    return pod
