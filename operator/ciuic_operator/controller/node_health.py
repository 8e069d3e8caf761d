"""Reduces the health signals in the operator's caches to those that concern one job. See `model.node_signals`."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import NamedTuple

from ciuic_operator.connections.kube.informer import ObjectCache
from ciuic_operator.connections.kube.objects import ASCEND_NAMESPACE, AscendRecord, NodeRecord
from ciuic_operator.model.node_signals import (
    DEFAULT_MAX_FLAGGED_PERCENT,
    NO_SIGNALS,
    Response,
    Signal,
    SignalTable,
    Source,
    sort_signals,
)
from ciuic_operator.model.world import Node, Pod

MAX_AVOIDED_NODES = 64
"""A new pod avoids at most this many flagged nodes, because each adds a term to its node affinity."""


class _Survey(NamedTuple):
    """The result of one scan of all nodes."""

    versions: tuple[int, int]
    widespread: frozenset[tuple[Source, str]]
    """The sources and names of the signals that too many nodes have."""
    avoided_nodes: tuple[str, ...]


class NodeHealth:
    def __init__(
        self,
        nodes: ObjectCache[NodeRecord],
        ascend_devices: ObjectCache[AscendRecord],
        table: SignalTable = NO_SIGNALS,
        max_flagged_percent: int = DEFAULT_MAX_FLAGGED_PERCENT,
    ) -> None:
        self._nodes = nodes
        self._ascend_devices = ascend_devices
        self._table = table
        self._max_flagged_percent = max_flagged_percent
        self._survey: _Survey | None = None

    def assess(self, node: Node, pods: Collection[Pod] = ()) -> Node:
        """Return a node with the signals that concern a job, given the job's unfinished pods on that node."""
        signals = [*node.signals, *self._list_device_signals(node, pods)]
        if not signals:
            return node
        # The failed GPU may belong to another pod. A cordon shows that the whole node is wanted for a repair.
        is_shared = bool(pods) and sum(pod.gpus for pod in pods) < node.gpus and not node.cordoned
        widespread = self._survey_nodes().widespread
        assessed = []
        for signal in signals:
            action = Response.AVOID if signal.is_gpu_fault and is_shared else signal.action
            assessed.append(replace(signal, action=action, is_widespread=(signal.source, signal.name) in widespread))
        return replace(node, signals=sort_signals(assessed))

    def list_avoided_nodes(self) -> tuple[str, ...]:
        """Return the flagged nodes of the cluster, which new pods should use only if no other node is available."""
        return self._survey_nodes().avoided_nodes

    def _list_device_signals(self, node: Node, pods: Collection[Pod]) -> Iterator[Signal]:
        for pod in pods:
            for resource, device, health in pod.device_states:
                if (signal := self._table.match(Source.DEVICE, resource, health, device)) is not None:
                    yield signal
            if pod.ascend_devices:
                yield from (signal for signal in self._list_ascend_signals(node) if signal.device in pod.ascend_devices)

    def _list_ascend_signals(self, node: Node) -> list[Signal]:
        return [signal for record in self._ascend_devices.by_index("node", node.name) for signal in record.signals]

    def _survey_nodes(self) -> _Survey:
        """Count the nodes that have each signal.

        This scans all nodes, so the result is kept until one of them changes.
        """
        versions = self._nodes.get_version(), self._ascend_devices.get_version(ASCEND_NAMESPACE)
        if self._survey is not None and self._survey.versions == versions:
            return self._survey
        nodes = [record.node for record in self._nodes]
        flagged: defaultdict[tuple[Source, str], dict[str, Node]] = defaultdict(dict)
        for node in nodes:
            for signal in (*node.signals, *self._list_ascend_signals(node)):
                if signal.notice_seconds is None:  # A whole pool of spot instances can really terminate at once.
                    flagged[signal.source, signal.name][node.name] = node
        pool_sizes = Counter(node.device_types for node in nodes)
        widespread = frozenset(key for key, found in flagged.items() if self._is_widespread(found.values(), pool_sizes))
        avoided: set[str] = set()
        for key in flagged.keys() - widespread:
            avoided.update(name for name, node in flagged[key].items() if not node.cordoned)
        self._survey = _Survey(versions, widespread, tuple(sorted(avoided)[:MAX_AVOIDED_NODES]))
        return self._survey

    def _is_widespread(self, flagged: Collection[Node], pool_sizes: Counter[frozenset[str]]) -> bool:
        """Return whether too many nodes are flagged among those with the same devices.

        A GPU monitor flags no CPU node.
        """
        common = frozenset.intersection(*(node.device_types for node in flagged))
        comparable = sum(size for device_types, size in pool_sizes.items() if common <= device_types)
        return len(flagged) > 1 and 100 * len(flagged) > self._max_flagged_percent * comparable
