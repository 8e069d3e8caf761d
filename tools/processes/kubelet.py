"""A minimal kubelet substitute that runs a real agent for each pod of a job."""

import asyncio
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from ciuic_agent.supervisor import RESTART_EXIT_CODE
from ciuic_api.names import LABEL_SLOT, parse_slot_label
from ciuic_api.status.job import RepairAction
from ciuic_api.wire.agent_config import CA_BUNDLE_FILE, STORE_KEYS, STORE_KEYS_ENV
from ciuic_store.backends.credentials import DATA_SYMLINK
from tools.processes.agent_process import AgentProcess
from tools.processes.jobs import Job, read_agent_config, read_ca_bundle

TOKEN_SECONDS = 600.0
"""Service account tokens are refreshed at this interval."""
AGENT_WITH_VOLUME = """
import ctypes, os, runpy, subprocess
CLONE_NEWNS, target = 0x20000, os.getcwd()
assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0, "a mount namespace needs root"
subprocess.run(["mount", "--make-rslave", "/"], check=True)
subprocess.run(["mount", "--bind", {source!r}, target], check=True)
os.chdir(target)
runpy.run_module("ciuic_agent", run_name="__main__", alter_sys=True)
"""


class Pods:
    """The agent processes of a job whose ranks run `script`, or what the spec says if it is None."""

    def __init__(self, job: Job, directory: Path, environment: dict[str, str], script: Path | None) -> None:
        self._job = job
        self._directory = directory
        self.environment = environment
        self._script = script
        self._refreshed_at = time.monotonic()
        self.has_capacity = True
        """Whether `run` starts new pods."""
        self.has_scheduler = False
        """Whether `run` leaves it to a real scheduler to assign the pods to nodes."""
        self.has_own_addresses = False
        """Whether each pod gets another loopback address."""
        self.has_own_directories = False
        """Whether each new pod gets an empty checkpoint directory, whose path depends on its slot."""
        self.store_volume: Path | None = None
        """The directory that stands for the claim of a `pvc://` checkpoint path."""
        self.working_directory: Path | None = None
        self.prepare_volume: Callable[[int], Path] | None = None
        """Returns the directory that a new pod in a slot sees at `working_directory`, in its own mount namespace."""
        self.agent_program: str | None = None
        """Python code that runs the agents in another way. `prepare_volume` replaces it."""
        self.agents: dict[str, AgentProcess] = {}

    def refresh_tokens(self) -> None:
        if time.monotonic() - self._refreshed_at < TOKEN_SECONDS:
            return
        self._refreshed_at = time.monotonic()
        for name in self.agents:
            self._write_token(name)

    def _write_token(self, name: str) -> None:
        (self._directory / f"{name}.token").write_text(self._job.token(name))
        self._write_ca_bundle(self._job.pods()[name])

    def update_ca_bundle(self) -> None:
        for pod in self._job.pods().values():
            self._write_ca_bundle(pod)

    def _write_ca_bundle(self, pod: dict[str, Any]) -> None:
        """Update the CA bundle atomically. The agents share one file, because their tokens are in one directory."""
        staged = self._directory / f"{CA_BUNDLE_FILE}.new"
        staged.write_text(read_ca_bundle(pod))
        staged.replace(self._directory / CA_BUNDLE_FILE)

    def start(self) -> None:
        """Start an agent for each pod that has none."""
        for name, pod in self._job.pods().items():
            if name not in self.agents:
                self._start_agent(name, pod)

    def _start_agent(self, name: str, pod: dict[str, Any]) -> None:
        config = read_agent_config(pod)
        if self._script is not None:
            config = msgspec.structs.replace(config, command=(sys.executable, "-u", str(self._script)), prefork=False)
        if self.has_own_directories:
            disk = self._directory / f"disk-{pod['metadata']['labels'][LABEL_SLOT]}"
            shutil.rmtree(disk, ignore_errors=True)
            config = msgspec.structs.replace(config, checkpoint_directory=str(disk / "output"))
        if self.store_volume is not None and config.store is not None:
            store = msgspec.structs.replace(config.store, directory=str(self.store_volume))
            config = msgspec.structs.replace(config, store=store)
        environment = self.environment | {"CIUIC_TOKEN_PATH": str(self._directory / f"{name}.token")}
        # In an argument, this would make the agent store the other pods and the store as the command's files.
        environment.setdefault("TEST_DIRECTORY", str(self._directory))
        if any(variable["name"] == STORE_KEYS_ENV for variable in pod["spec"]["containers"][0]["env"]):
            environment[STORE_KEYS_ENV] = str(self._mount_store_keys(name))
        if self.has_own_addresses:
            environment["CIUIC_POD_IP"] = f"127.0.0.{2 + config.incarnation}"
        self._write_token(name)
        self.agents[name] = AgentProcess(
            config,
            self._directory / name,
            environment,
            program=self.agent_program,
            working_directory=self.working_directory,
        )
        if self.prepare_volume is not None:
            source = self.prepare_volume(parse_slot_label(pod["metadata"]["labels"][LABEL_SLOT]))
            self.agents[name].program = AGENT_WITH_VOLUME.format(source=str(source))
        self.agents[name].start()

    def _mount_store_keys(self, name: str) -> Path:
        """Write the keys in the environment as the kubelet writes the volume of a Secret, and return its directory."""
        volume = self._directory / f"{name}.keys"
        shutil.rmtree(volume, ignore_errors=True)
        (volume / "..1").mkdir(parents=True)
        for key in self.environment.keys() & STORE_KEYS:
            (volume / "..1" / key).write_text(self.environment[key])
        (volume / DATA_SYMLINK).symlink_to("..1")
        return volume

    async def run(self, poll_seconds: float = 0.1) -> None:
        """Until canceled, start each new pod on a node with the pod's name, and terminate deleted pods gracefully."""
        terminated: set[str] = set()
        while True:
            for name, pod in self._job.pods().items():
                self._write_ca_bundle(pod)
                process = self.agents[name].process if name in self.agents else None
                if "deletionTimestamp" not in pod["metadata"]:
                    if process is None and self.has_capacity and (not self.has_scheduler or "nodeName" in pod["spec"]):
                        if not self.has_scheduler:
                            self._job.bind(name, name)
                        self._job.set_phase(name, "Running")
                        self._start_agent(name, pod)
                    elif process is not None and process.poll() == 0 and pod["status"]["phase"] == "Running":
                        self._job.set_phase(name, "Succeeded")
                    elif process is not None and process.poll() == RESTART_EXIT_CODE and self._has_restart_order():
                        self.agents[name].kill()
                        self.agents[name].start()
                elif process is not None and name not in terminated:
                    terminated.add(name)
                    process.terminate()
                elif process is not None and process.poll() is not None:
                    self.lose(name)
            await asyncio.sleep(poll_seconds)

    def _has_restart_order(self) -> bool:
        """Return whether the operator has ordered a container restart.

        An agent that crashes stays down, so tests notice it.
        """
        return any(
            repair["action"] == RepairAction.RESTART_CONTAINER
            for repair in self._job.status().get("internal", {}).get("repairs", ())
        )

    def lose(self, name: str) -> None:
        """Force-delete a pod and its memory tier."""
        agent = self.agents.pop(name)
        agent.kill()
        shutil.rmtree(agent.memory, ignore_errors=True)  # An agent that is stopped early has not created it.
        self._job.kubectl("delete", "pod", name, "--grace-period=0", "--force")

    def lose_memory(self) -> None:
        """Restart all agents with empty memory tiers."""
        for agent in self.agents.values():
            agent.kill()
            shutil.rmtree(agent.memory)
            agent.start()

    def stop(self) -> None:
        for agent in self.agents.values():
            agent.kill()

    def log(self) -> str:
        return "\n".join(f"--- {name}\n{agent.log[-3000:]}" for name, agent in self.agents.items())
