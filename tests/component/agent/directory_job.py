"""A job of real agents whose script saves to a directory."""

import asyncio
import sys
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import PinOrders, Report, ResumeEvidence, RetentionPolicy
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce
from tests.support.checkpoint_files import write_file
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import attempt_link, start_directive
from tools.processes.agent_process import AgentProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

SCRIPT = """
import os, shutil, sys, time
from pathlib import Path
from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.heartbeats import heartbeats
from ciuic.ipc.checkpoint_directory import Scope

root, rank, origin = Path(sys.argv[1]), int(os.environ["RANK"]), os.environ["CIUIC_RESUME_FROM"]

def write(name, text="data"):
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text(text)

def export(name):
    write(name)
    checkpoints.report_written(root / name)

def save(step, *older, size=1, later_saves=None):
    checkpoints.begin_save(root / f"checkpoint-{step}")
    write(f"checkpoint-{step}/rank_{rank}.bin", f"{step}" * size)
    write(f"checkpoint-{step}/zero_pp_rank_{rank}_mp_rank_00_optim_states.pt")
    if rank == 0:
        checkpoints.report_written(root / "latest")
        write("latest", f"checkpoint-{step}")
    kept = [root / name for name in older]
    checkpoints.finish_save(root / f"checkpoint-{step}", Scope.RANK, step=step, kept=kept, later_saves=later_saves)

BEGIN
print(f"training from {origin};", flush=True)
while True:
    if Path("command").exists():
        exec(Path("command").rename(".logs/command").read_text())
    time.sleep(0.02)
"""
FRAMEWORK = SCRIPT.replace("BEGIN", 'origin = checkpoints.begin_stage("Test", root) or ""')


def send_command(pod: AgentProcess, code: str) -> None:
    write_file(pod.directory / "command.partial", code)
    (pod.directory / "command.partial").rename(pod.directory / "command")


@dataclass
class Job:
    """A job with two pods. Pod-local directories have different paths, since all agents share one file system."""

    server: FakeAgentServer
    new_agent: NewAgent
    s3: S3Server
    base: Path
    pods: dict[int, AgentProcess] = field(default_factory=dict)
    roots: dict[int, Path] = field(default_factory=dict)
    lineage: tuple[Attempt, ...] = ()
    rendezvous: str | None = None
    path_key: str = "key"
    directory: str = ""
    """The directory that the agents have discovered, which the operator passes to new pods."""

    def create_pod(self, slot: int, script: str, *, shared: bool, **config: Any) -> None:
        """Create the pod of a slot, or replace it and its disk."""
        incarnation = slot
        if slot in self.pods:
            self.pods[slot].kill()
            incarnation = self.pods[slot].incarnation + 2
        root = self.roots[slot] = self.base / ("shared" if shared else f"disk-{incarnation}") / "output"
        program = self.base / "train.py"
        if not program.exists() or program.read_text() != script:  # The other pod would take it for a result.
            write_file(program, script)
        self.pods[slot] = self.new_agent(
            incarnation=incarnation,
            command=(sys.executable, str(self.base / "train.py"), str(root)),
            environment=self.s3.environment(),
            **{"nodes": 2, "store": self.s3.config(), "checkpoint_directory": str(root), **config},
        )

    async def stop_ranks(self) -> set[CheckpointId]:
        """Prepare the next attempt and return the checkpoints that are complete on all pods."""
        last = len(self.lineage)
        fields: dict[str, Any] = {"parent": last or None, "lineage": self.lineage, "path_key": self.path_key}
        fields |= {"directory": self.directory} if self.directory else {}
        reports = await asyncio.gather(
            *(quiesce(self.server, pod, last + 1, slot=slot, **fields) for slot, pod in self.pods.items())
        )
        self.rendezvous = reports[0].rendezvous
        return set.intersection(*(set(report.local_checkpoints) for report in reports))

    async def start(
        self,
        restore: CheckpointId | None = None,
        keep_last: int | None = None,
        abandoned: tuple[CheckpointId, ...] = (),
    ) -> None:
        link = attempt_link(len(self.lineage) + 1, restore.attempt if restore else None, restore)
        self.lineage += (link,)
        for slot, pod in self.pods.items():
            directive = start_directive(
                link.attempt,
                self.rendezvous,
                slot,
                restore,
                lineage=self.lineage,
                parent=link.parent,
                path_key=self.path_key,
                keep=RetentionPolicy(
                    last=keep_last or 3, follows_script=keep_last is None, pins=PinOrders(abandoned=abandoned)
                ),
            )
            await self.server.send_directive(pod.incarnation, directive)

    async def wait_for_training(self, origin: str) -> None:
        for slot, pod in self.pods.items():
            await pod.wait_for_log(f"training from {origin.format(root=self.roots[slot])};")

    async def wait_for_commit(self, checkpoint: str) -> None:
        await eventually(f"{checkpoint} is committed", lambda: f"manifests/{checkpoint}.json" in self.s3.objects())

    async def launch(self, script: str, *, shared: bool, **config: Any) -> None:
        for slot in range(config.get("nodes", 2)):
            self.create_pod(slot, script, shared=shared, **config)
        await self.stop_ranks()
        await self.start()
        await self.wait_for_training("")

    async def execute(self, code: str, *slots: int) -> None:
        """Run Python code in the script of the given pods, or of all, and wait until it has finished."""
        token = uuid.uuid4().hex
        pods = [self.pods[slot] for slot in slots or self.pods]
        for pod in pods:
            send_command(pod, f"{code}\nprint('executed {token}', flush=True)")
        for pod in pods:
            await pod.wait_for_log(f"executed {token}")

    async def wait_for_evidence(self, slot: int, condition: Callable[[ResumeEvidence], object]) -> ResumeEvidence:
        def matches(report: Report) -> bool:
            evidence = report.checkpoint_use.resume if report.checkpoint_use else None
            return report.attempt == len(self.lineage) and evidence is not None and bool(condition(evidence))

        report = await self.server.wait_for_report(self.pods[slot].incarnation, "the evidence", matches)
        assert report.checkpoint_use is not None and report.checkpoint_use.resume is not None
        return report.checkpoint_use.resume
