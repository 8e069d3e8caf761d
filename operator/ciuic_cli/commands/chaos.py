"""Which pod `chaos` hurts, and whether it may. Pure; the command is in `__main__`."""

from collections.abc import Sequence

from ciuic_api.names import ANNOTATION_CHAOS, LABEL_INCARNATION, LABEL_SLOT
from ciuic_cli.client.job_summary import Json, Snapshot
from ciuic_cli.common.errors import CliError

IN_POD = ("python", "-m", "ciuic_trainer.chaos")


def pod_of(pods: Sequence[Json], job: Snapshot, rank: int) -> Json:
    """The living pod of the rank; an error when there is none, or when its maker has not allowed chaos."""
    ranks = job.nodes * job.ranks_per_node
    if rank >= ranks:
        raise CliError(f"{job.name} has no rank {rank}; its ranks are 0 to {ranks - 1}")
    slot = str(rank // job.ranks_per_node)
    living = [pod for pod in pods if pod["metadata"]["labels"].get(LABEL_SLOT) == slot and _lives(pod)]
    if not living:
        raise CliError(f"rank {rank} of {job.name} has no living pod ({job.state}: {job.message})")
    pod = max(living, key=lambda pod: int(pod["metadata"]["labels"].get(LABEL_INCARNATION, "0")))
    if (pod["metadata"].get("annotations") or {}).get(ANNOTATION_CHAOS) != "allowed":
        raise CliError(
            f"pod {pod['metadata']['name']} was made by an installation that does not allow chaos; set chaos.allowed of"
            " the chart to true, then delete the pod or apply the job anew"
        )
    return pod


def _lives(pod: Json) -> bool:
    return "deletionTimestamp" not in pod["metadata"] and (pod.get("status") or {}).get("phase") in (
        "Pending",
        "Running",
    )
