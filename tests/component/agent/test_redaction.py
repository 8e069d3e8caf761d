"""A secret that a rank prints or sends appears in no report, diagnostics file or log of a real agent."""

import sys
from pathlib import Path

from ciuic_agent.ranks.exit_cause import LINE_CHARACTERS
from ciuic_agent.ranks.log_watch import QUOTED_CHARACTERS
from ciuic_api.wire.agent_config import REDACT_ENV_PREFIX, StoreConfig
from ciuic_api.wire.messages import LogPattern
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import start_directive
from tools.processes.waiting import eventually

# The padding puts the token across the positions at which quoted lines are truncated.
SCRIPT = f"""
import os, pathlib, sys
from ciuic.ipc import messages
assert not any(name.startswith("{REDACT_ENV_PREFIX}") for name in os.environ)
token = os.environ["TOKEN"]
socket = pathlib.Path(os.environ["CIUIC_SCRATCH_PATH"], "messages.sock")
messages.Sender(socket).send(messages.RankWarning(0, "Login", "denied for " + token))
print("." * {QUOTED_CHARACTERS - 8} + token)
print("mounted", pathlib.Path(os.environ["MOUNT"]).read_text(), os.environ["TRACKER_API_KEY"])
error = "RuntimeError: https://bob:HIDDEN-password@host.example " + os.environ["AWS_SECRET_ACCESS_KEY"]
sys.exit(error.ljust({LINE_CHARACTERS - 8}, ".") + token)
"""


async def test_secrets_do_not_leave_the_pod(agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path) -> None:
    token = "HIDDEN-0123456789-token"
    environment = {"TOKEN": token, f"{REDACT_ENV_PREFIX}TOKEN": token, "AWS_SECRET_ACCESS_KEY": "HIDDEN-store-key"}
    mount = tmp_path / "mounted"
    mount.write_text("HIDDEN-in-a-mounted-file")
    environment |= {"MOUNT": str(mount), "TRACKER_API_KEY": "HIDDEN-by-its-name"}
    store = StoreConfig(bucket="runs", prefix="tiny", directory=str(tmp_path))
    agent = new_agent(
        command=(sys.executable, "-c", SCRIPT), environment=environment, store=store, secret_paths=(str(mount),)
    )
    ready = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(
        0, start_directive(1, ready.rendezvous, log_patterns=(LogPattern(name="login", pattern="9-token"),))
    )
    report = await agent_server.wait_for_report(0, "the failure", lambda report: report.failure is not None)
    diagnostics = tmp_path / "tiny/diagnostics/a1/slot-00000.json"
    await eventually("the diagnostics file exists", diagnostics.exists)
    await agent.wait_for_log("[agent] WARNING rank 0: Login: denied for ***")
    await agent.wait_for_log("[rank 0] mounted *** ***")
    await agent.wait_for_log("[rank 0] RuntimeError")

    assert report.log[0].line.endswith(".***"), "log rules match the original line and quote the redacted one"
    assert report.warnings[-1].message == "denied for ***"
    for text in (repr(agent_server.reports[0]), diagnostics.read_text(), agent.log):
        assert "RuntimeError: https://bob:***@host.example ***" in text
        assert "HIDDEN" not in text
