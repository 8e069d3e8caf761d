"""Indexes the jobs that leave results and the new jobs that read them, by their addresses.

A waiting job is woken when a job at one of its addresses changes, and its pass gets only the jobs that concern it. The
cost of neither grows with the other jobs of the namespace.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

from ciuic_api.status.job import TERMINAL
from ciuic_api.status.waits import AwaitedOutcome
from ciuic_operator.model.addresses import Producer, find_run_address, list_result_addresses
from ciuic_operator.model.world import Job

MAX_CHAIN_JOBS = 32
"""The search for jobs that wait for each other visits this many, so that a tenant cannot make a pass slow."""


@dataclass(slots=True)
class _Entry:
    namespace: str
    producer: Producer | None = None
    inputs: frozenset[str] = frozenset()
    unfinished: frozenset[str] = frozenset()
    """The addresses at which the job's status records no success yet."""
    departed: dict[str, Producer] = field(default_factory=dict)
    """The jobs that have succeeded at these addresses, and were deleted before the status could record that."""


class ProducerIndex:
    def __init__(self) -> None:
        self.wake: Callable[[str], None] = lambda uid: None
        """This callback receives the UID of each job that reads from a changed one."""
        self._entries: dict[str, _Entry] = {}
        self._producers: dict[tuple[str, str], dict[str, Producer]] = {}
        """The jobs at each namespace and address, by UID."""
        self._readers: list[tuple[str, str, str]] = []
        """The namespace, address and UID of each input. They are sorted, so those below an address are neighbors."""

    def update(self, job: Job) -> None:
        inputs = frozenset(() if job.status.state in TERMINAL else job.awaited_addresses)
        producer = job.producer
        entry = self._entries.setdefault(job.uid, _Entry(job.namespace))
        records = job.status.earlier_jobs
        entry.unfinished = frozenset(record.address for record in records if record.outcome is AwaitedOutcome.PENDING)
        entry.departed = {address: gone for address, gone in entry.departed.items() if address in entry.unfinished}
        self._set_inputs(job.uid, entry, inputs)
        self._set_producer(job.uid, entry, producer)

    def remove(self, uid: str) -> None:
        if (entry := self._entries.pop(uid, None)) is None:
            return
        self._set_inputs(uid, entry, frozenset())
        if (producer := entry.producer) is not None and producer.has_succeeded:
            for reader in self._list_readers(entry.namespace, producer.address):
                if producer.address in self._entries[reader].unfinished:
                    self._entries[reader].departed[producer.address] = replace(producer, deleting=False)
        self._set_producer(uid, entry, None)

    def list_producers(self, job: Job) -> tuple[Producer, ...]:
        """Return the jobs at the addresses that a job reads, and some of those for which they wait in turn."""
        found: dict[str, dict[str, Producer]] = {}
        queue = [job.awaited_addresses]
        for inputs in queue:
            for address in (address for location in inputs for address in list_result_addresses(location)):
                if address not in found and (producers := self._producers.get((job.namespace, address))):
                    found[address] = producers
                    newest = max(producers.values(), key=lambda producer: producer.precedence)
                    if newest.awaited and len(queue) <= MAX_CHAIN_JOBS:
                        queue.append(newest.awaited)
        departed = self._entries[job.uid].departed.values() if job.uid in self._entries else ()
        return (*departed, *(producer for producers in found.values() for producer in producers.values()))

    def _set_inputs(self, uid: str, entry: _Entry, inputs: frozenset[str]) -> None:
        for address in entry.inputs - inputs:
            del self._readers[bisect_left(self._readers, (entry.namespace, address, uid))]
        for address in inputs - entry.inputs:
            insort(self._readers, (entry.namespace, address, uid))
        entry.inputs = inputs

    def _set_producer(self, uid: str, entry: _Entry, producer: Producer | None) -> None:
        before = entry.producer
        if producer == before:
            return
        entry.producer = producer
        if before is not None:
            key = entry.namespace, before.address
            del self._producers[key][uid]
            if not self._producers[key]:
                del self._producers[key]
        if producer is not None:
            self._producers.setdefault((entry.namespace, producer.address), {})[uid] = producer
        for address in {changed.address for changed in (before, producer) if changed is not None}:
            for reader in set(self._list_readers(entry.namespace, address)) - {uid}:
                self.wake(reader)

    def _list_readers(self, namespace: str, address: str) -> Iterator[str]:
        spans = [(address, f"{address[:-1]}0")]  # An address ends with a slash, which the digit 0 follows.
        if run := find_run_address(address):
            spans.append((run, f"{run}\0"))
        for span in spans:
            start, end = (bisect_left(self._readers, (namespace, bound)) for bound in span)
            yield from (uid for _, _, uid in self._readers[start:end])
