"""Which lines of which pods `logs` shows, and the merging of live ones. The choice is pure."""

import queue
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from ciuic_api.names import JSON_RECORD_PREFIX
from ciuic_cli.client.job_summary import Pod, Snapshot
from ciuic_cli.common.errors import CliError, NotFound, Refused, Unreachable

PREFIX = re.compile(r"^\[rank (\d+)\] ")
"""The agent puts it before each line of a rank; a line without it is the agent's own."""
REFRESH_SECONDS = 2.0
TAIL_FACTOR = 50


@dataclass(frozen=True, kw_only=True)
class Selection:
    """`slots` None: every pod. `ranks` None: every line of these pods, the agents' own included."""

    slots: frozenset[int] | None = None
    ranks: frozenset[int] | None = None
    records: bool = False
    """What is written for programs, and nothing else; else all but that."""
    remark: str = ""
    """Said before the lines, where the choice needs a word."""

    def wants_pod(self, pod: Pod) -> bool:
        return self.slots is None or pod.slot in self.slots

    def shown(self, line: str, slot: int) -> str | None:
        """The line as it is printed, or None."""
        found = PREFIX.match(line)
        if self.ranks is not None and (found is None or int(found[1]) not in self.ranks):
            return None
        said = "" if found is None else line[found.end() :]
        if self.records or JSON_RECORD_PREFIX.match(said):
            return said if self.records and JSON_RECORD_PREFIX.match(said) else None
        return f"[slot {slot}] {line}" if found is None else line


def select(job: Snapshot, rank: str) -> Selection:
    """Of `--rank`: a number, `all` or `failed`."""
    if rank == "all":
        return Selection()
    if rank == "failed":
        return _failed(job)
    if not rank.isdecimal():
        raise CliError(f"--rank is {rank!r}; write a number, all or failed")
    number, world = int(rank), job.nodes * job.ranks_per_node
    if number >= world:
        raise CliError(
            f"--rank is {number} but job {job.name} has {world} ranks; write 0 to {world - 1}, all or failed"
        )
    return Selection(slots=frozenset({number // job.ranks_per_node}), ranks=frozenset({number}))


def _failed(job: Snapshot) -> Selection:
    failure = job.last_failure
    if failure is None:
        raise CliError(f"job {job.name} has had no failure; use --rank all")
    what = f"{failure.reason}: {failure.message}"
    if failure.rank is not None:
        slot = failure.rank // job.ranks_per_node if failure.slot is None else failure.slot
        return Selection(
            slots=frozenset({slot}), ranks=frozenset({failure.rank}), remark=f"rank {failure.rank}, {what}"
        )
    if failure.slot is not None:
        return Selection(slots=frozenset({failure.slot}), remark=f"slot {failure.slot}, {what}")
    return Selection(remark=what)


Lines = Callable[..., Iterable[str]]
"""As `Cluster.log_lines`."""


def recorded(job: Snapshot, selection: Selection, lines: Lines, tail: int | None) -> Iterator[str]:
    """What the pods have written so far, pod after pod; a container that was restarted first as it was before."""
    pods = [pod for pod in job.pods if selection.wants_pod(pod) and pod.ready_to_log]
    if not pods:
        raise CliError(_no_pods(job, selection))
    for pod in pods:
        if tail is None:
            yield from _written(pod, selection, lines)
            continue
        # Reading all of a long log for its last lines is slow, and how many of them are this rank's is not known.
        for server_tail in (TAIL_FACTOR * tail, None):
            kept = list(_written(pod, selection, lines, server_tail))
            if len(kept) >= tail:
                break
        yield from kept[max(len(kept) - tail, 0) :]


def _written(pod: Pod, selection: Selection, lines: Lines, server_tail: int | None = None) -> Iterator[str]:
    for previous in (True, False) if pod.restarts else (False,):
        try:
            for line in lines(pod.name, previous=previous, tail=server_tail):
                shown = selection.shown(line, pod.slot)
                if shown is not None:
                    yield shown
        except (NotFound, Refused) as error:
            if isinstance(error, Refused) and error.code in (401, 403):
                raise
            # else the previous container's log is gone, or the pod went meanwhile


@dataclass(frozen=True)
class _Ended:
    """The stream of a container's log."""

    container: tuple[str, int]
    left: int | None
    """How many older lines another one has to begin with, as `tail`."""
    refused: Refused | None = None


def followed(
    look: Callable[[], Snapshot], selection: Selection, lines: Lines, tail: int | None, wait: float = REFRESH_SECONDS
) -> Iterator[str]:
    """Lines as they come, from the pods there are and those that replace them, until the job is over.

    A load balancer or an API server that ends may cut a stream: while its container runs it is taken up again, without what was
    written in between. One of which nothing came begins anew.
    """
    arrived: queue.SimpleQueue[str | _Ended] = queue.SimpleQueue()
    ended: dict[tuple[str, int], tuple[float, int | None] | None] = {}
    """Of each container whose log was asked for: when its stream ended, and the `tail` of another one."""
    live = 0
    job: Snapshot | None = None

    def read(pod: Pod, tail: int | None) -> None:
        refused, left = None, tail
        try:
            for line in lines(pod.name, follow=True, tail=tail):
                left = 0
                shown = selection.shown(line, pod.slot)
                if shown is not None:
                    arrived.put(shown)
        except Refused as error:
            refused = error if error.code in (401, 403) else None  # else the pod went
        except (NotFound, Unreachable):
            pass  # the pod went; whatever replaces it is found at the next look
        finally:
            arrived.put(_Ended((pod.uid, pod.restarts), left, refused))

    while True:
        try:
            job = look()
        except Unreachable:
            if job is None:
                raise
        first = not ended
        for pod in job.pods:
            container = pod.uid, pod.restarts
            if not selection.wants_pod(pod) or not pod.ready_to_log:
                continue
            if container not in ended:
                # The tail counts lines of all ranks: exact for one pod, one rank; else a little more or less.
                last = tail if first else None
            elif (stream := ended[container]) and pod.runs and not job.over and time.monotonic() - stream[0] >= wait:
                last = stream[1]
            else:
                continue
            ended[container] = None
            threading.Thread(target=read, args=(pod, last), daemon=True).start()
            live += 1
        if job.over and live == 0:
            return
        until = time.monotonic() + wait  # pods are looked for also while others print
        while (left := until - time.monotonic()) > 0:
            try:
                line = arrived.get(timeout=left)
            except queue.Empty:
                break
            if isinstance(line, _Ended):
                if line.refused is not None:
                    raise line.refused
                ended[line.container] = time.monotonic(), line.left
                live -= 1
                break
            yield line


def _no_pods(job: Snapshot, selection: Selection) -> str:
    if selection.slots is not None and job.pods:
        slots = ", ".join(map(str, sorted(selection.slots)))
        return f"no pod of slot {slots} has started yet, or it was replaced and its log went with it; use --rank all"
    return f"job {job.name} has no pod with a log now; it is {job.state}, {job.reason}: {job.message}"
