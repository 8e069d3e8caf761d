"""Pods that have to go, and use the time they have left for a checkpoint. Pure; `leaving` is a rule, `last_checkpoint` is asked
by `failing` and `suspending`.

A pod that is asked to end asks its ranks to stop. They agree on it with all others after the next step, and every rank writes
a last checkpoint, which is uploaded. Who kills the others at once instead goes back to the checkpoint before.
"""

from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Judgement
from ciuic_api.wire.messages import STOPPED_EXIT_CODE, AgentState
from ciuic_api.wire.phases import Phase
from ciuic_operator.core.model import RECONNECT_SECONDS, DeletePod, Plan, World
from ciuic_operator.core.plan_builders import say
from ciuic_operator.diagnosis.faults import EVICTIONS, is_ending
from ciuic_operator.planner.checkpoints.flush import in_memory_alone
from ciuic_operator.pods.builder import grace_seconds

TOO_EARLY = (Phase.INIT, Phase.RESTORE)
"""Phases of ranks that have nothing to save yet."""


def leaving(world: World) -> Plan | None:
    """Whoever takes a node away soon may do so without a word to its pods. Before ranks run, it is one to keep off like others."""
    status = world.job.status
    if not world.job.ends_living_ranks(Judgement.NODE_TERMINATION):
        return None
    taints = {name: node.leaving for name, node in world.nodes.items() if node.leaving}
    going = [(pod, taints[pod.node]) for pod in world.current.values() if pod.node in taints] if taints else []
    if not going:
        return None
    if in_memory_alone(world) is not None and _starts(world):
        return None  # ranks that have not got what is in memory yet would save nothing
    pod, taint = going[0]
    others = f" and {len(going) - 1} others" if len(going) > 1 else ""
    message = f"node {pod.node} is about to go (taint {taint}): pod {pod.name}{others} leaves it with a last checkpoint"
    actions = tuple(
        DeletePod(name=pod.name, uid=pod.uid, why=f"its node is about to go (taint {taint})") for pod, taint in going
    )
    return say(world, status, status.state, Reason.DRAINING, message, actions=actions, urgent=True, recheck_after=1.0)


def _starts(world: World) -> bool:
    """No rank of this attempt has made a step, as far as is known."""
    reports = world.reports.values()
    return (
        world.reconnecting
        or any(report.state in (AgentState.QUIESCED, AgentState.RESTORING) for report in reports)
        or any(rank.phase in (*TOO_EARLY, Phase.COMPILE) for report in reports for rank in report.ranks)
    )


def last_checkpoint(world: World) -> str:
    """What the next attempt is to wait for; empty when nothing more can come of it."""
    job, status = world.job, world.job.status
    if not job.has_store:
        return ""
    ending = {
        pod.slot: world.agents[pod.uid]
        for pod in world.pods
        if pod.slot in range(job.spec.nodes)
        and pod.uid in world.agents
        and (pod.deleting or pod.status_reason in EVICTIONS or is_ending(world, pod))
        and world.agents[pod.uid].fresh
    }
    agents = {**ending, **world.heard}
    ranks = [rank for agent in agents.values() for rank in agent.report.ranks]
    if not ending and len(world.heard) == job.spec.nodes:
        return ""  # all pods stay, and with them what is in memory
    for agent in agents.values():
        report = agent.report
        if not agent.fresh or report.attempt != status.attempt or report.failure is not None or not report.ranks:
            return ""
    grace = grace_seconds(job)
    for rank in ranks:
        well = rank.exit_code in (None, STOPPED_EXIT_CODE) and rank.phase not in TOO_EARLY
        since = rank.stalled_seconds if rank.exit_code is None else max(rank.stalled_seconds, rank.no_output_seconds)
        if not well or since > grace:
            return ""
    if _reconnects(world):
        return "a pod has to go: whether ranks write a last checkpoint is known once all agents have connected again"
    stopped = all(rank.exit_code == STOPPED_EXIT_CODE for rank in ranks)
    if len(agents) < job.spec.nodes and not stopped:
        return ""  # who is gone takes no part in what the others would write
    if stopped and all(agent.report.uploads_done for agent in agents.values()):
        return ""
    return "a pod has to go: all ranks stop after the same step and write a last checkpoint"


def _reconnects(world: World) -> bool:
    """`World.reconnecting` looks at living pods alone. One that ends may not have told a new operator yet, either."""
    newest = (pod for slot, pod in world.newest.items() if slot in range(world.job.spec.nodes))
    return world.hub_started_seconds_ago < RECONNECT_SECONDS and any(
        pod.phase == "Running" and pod.uid not in world.agents for pod in newest
    )
