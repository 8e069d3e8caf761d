"""A real agent reports the metrics that a script names, prints or logs through its framework."""

import sys
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.wire.messages import LogPattern, Report
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce
from tests.support import environments
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tools.processes.agent_process import AgentProcess

LIGHTNING = """
import lightning, torch
from ciuic import progress

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def training_step(self, batch):
        self.log("accuracy", 0.5)
        return self.layer(batch).sum()
    def validation_step(self, batch):
        self.log("val_accuracy", 0.25)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

model, data = Model(), torch.utils.data.DataLoader(torch.ones(4, 1))
trainer = lightning.Trainer(
    max_epochs=1, log_every_n_steps=2, logger=False, enable_checkpointing=False, accelerator="cpu"
)
trainer.fit(model, data, data)
progress.step(4, tensor=model.layer.weight * 0 + 2)
"""


async def wait_for_values(
    agent_server: FakeAgentServer, agent: AgentProcess, expected: dict[str, float], **directive: Any
) -> None:
    def has_values(report: Report) -> bool:
        return report.metrics is not None and {each.name: each.value for each in report.metrics.values} == expected

    ready = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(0, start_directive(1, ready.rendezvous, **directive))
    await agent_server.wait_for_report(0, f"the metrics {expected}", has_values)


async def test_reported_and_printed_metrics_arrive(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    script = "from ciuic import progress; progress.step(3, accuracy=0.5); print('score 7')"
    rule = LogPattern(name="score", pattern=r"score (?P<score>\d+)")
    agent = new_agent(command=(sys.executable, "-c", script))
    await wait_for_values(agent_server, agent, {"accuracy": 0.5, "score": 7}, log_patterns=(rule,))


@pytest.mark.suite("frameworks")
async def test_lightning_logs_and_tensors_arrive(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(LIGHTNING)
    agent = new_agent(command=(str(environments.install("lightning") / "bin/python"), str(tmp_path / "train.py")))
    await wait_for_values(agent_server, agent, {"accuracy": 0.5, "val_accuracy": 0.25, "tensor": 2})
