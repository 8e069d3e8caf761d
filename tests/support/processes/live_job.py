"""A job on a real API server, with fake agents for its pods."""

import json
from dataclasses import dataclass, field
from typing import Any

from ciuic_api.names import LABEL_INCARNATION, LABEL_SLOT, parse_slot_label
from ciuic_api.wire.messages import AgentState
from tests.support.fakes.agent import FakeAgent
from tools.processes.jobs import Job, read_agent_config, read_ca_bundle
from tools.processes.waiting import GUARD_SECONDS, eventually


@dataclass
class LiveJob(Job):
    agents: dict[str, FakeAgent] = field(default_factory=dict)
    """The fake agents by pod name."""
    labels: dict[str, str] = field(default_factory=lambda: {"ciuic.io/watchdog": "true"})

    def apply(self, **spec: Any) -> None:
        work = {} if "training" in spec else {"command": ["python", "x.py"]}
        body = {
            "apiVersion": "ciuic.io/v1alpha1",
            "kind": "DeepSeekJob",
            "metadata": {"name": self.name, "namespace": self.namespace, "labels": self.labels},
            "spec": {"nodes": 2, "accelerator": "cpu", **work, **spec},
        }
        self.api.kubectl("apply", "--server-side", "-f", "-", stdin=body)

    def uids(self) -> dict[str, str]:
        return {name: pod["metadata"]["uid"] for name, pod in self.pods().items()}

    def events(self) -> list[tuple[str, str]]:
        return [(item["reason"], item["message"]) for item in self._reader.events(self.namespace)]

    async def wait_for_status(self, description: str, seconds: float = GUARD_SECONDS, **fields: Any) -> dict[str, Any]:
        """Wait until the status has the given field values and return it."""

        seen: dict[str, Any] = {}

        def matches() -> bool:
            seen.clear()
            seen.update(self.status())
            values = seen | seen.get("progress", {}) | seen.get("internal", {})
            return all(values.get(name) == value for name, value in fields.items())

        try:
            await eventually(description, matches, seconds, pause=0.1)
        except AssertionError as error:
            raise AssertionError(f"{description}: {fields} not within {seconds} s; the status is {seen}") from error
        return seen

    async def wait_for_pods(self, *names: str) -> None:
        await eventually(f"pods {names}", lambda: set(self.pods()) == set(names), pause=0.1)

    def mark_unschedulable(self, pod_name: str) -> None:
        """Report that no node fits a pod, as the scheduler would. A pod that was just deleted is ignored."""
        message = "0/3 nodes are available: 3 Insufficient cpu. preemption: 0/3 nodes are available."
        condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}
        patch = json.dumps({"status": {"conditions": [condition]}})
        self.api.run("patch", "pod", pod_name, "-n", self.namespace, "--subresource=status", "-p", patch)

    def agent(self, pod_name: str, **changes: str) -> FakeAgent:
        """Create a fake agent with a pod-bound token, without starting it."""
        pod = self.pods()[pod_name]
        config = read_agent_config(pod)
        labels = pod["metadata"]["labels"]
        assert int(labels[LABEL_INCARNATION]) == config.incarnation
        return FakeAgent(
            config=config,
            token=self.token(pod_name, **changes),
            slot=parse_slot_label(labels[LABEL_SLOT]),
            read_ca_bundle=lambda: read_ca_bundle(pod),
        )

    def connect(self) -> None:
        """Start a fake agent for each pod that has none."""
        for name in self.pods():
            if name not in self.agents:
                self.agents[name] = self.agent(name)
                self.agents[name].start()

    async def start(self, **spec: Any) -> None:
        """Apply the job, connect its agents and wait until it is Running."""
        self.apply(**spec)
        await self.wait_for_pods("tiny-0-0", "tiny-1-1")
        self.connect()
        await self.wait_for_status("it runs", state="Running", attempt=1)

    async def stop_agents(self) -> None:
        for agent in self.agents.values():
            await agent.stop()

    def states(self) -> list[AgentState]:
        return [agent.state for agent in self.agents.values()]
