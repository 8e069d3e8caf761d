"""Tests the variables and options that describe the job to a custom command and its launcher."""

import os
import signal
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from ciuic.hook import launcher_support
from ciuic.ipc.launchers import Topology
from ciuic_agent.ranks.launch import Launcher
from ciuic_api.launchers import expand_command
from ciuic_api.wire.agent_config import decode, encode
from ciuic_api.wire.messages import Directive
from tests.support.builders import agent_config

TOPOLOGY = Topology(nodes=2, ranks_per_node=4, node_rank=1, master_addr="10.0.0.1", master_port=20000)


def test_references_are_expanded_once_as_in_a_pod() -> None:
    command = ("$(A)/$(B)", "$$(A)", "$$$(A)", "$(date)", "$A $(")
    environ = {"A": 'a"', "B": "$(A)"}
    (after_kubelet,) = expand_command([encode(agent_config(command=command))], environ)
    assert expand_command(decode(after_kubelet).command, environ) == ('a"/$(A)', "$(A)", '$a"', "$(date)", "$A $(")


def test_command_gets_rank_variables_and_a_hostfile(tmp_path: Path) -> None:
    config = agent_config(command=("$(RANK) $(WORLD_SIZE) $(PET_NNODES) $(OUT)",), nodes=2, ranks_per_node=2)
    launcher = Launcher(config, {"OUT": "/out"}, tmp_path, tmp_path)
    ranks = launcher.prepare_ranks(Directive(attempt=1, run=True, slot=1, rendezvous="127.0.0.1:1"))
    node = launcher.build_node_spec(ranks[0])
    assert [spec.command[0] for spec in (*ranks, node)] == ["2 4 2 /out", "3 4 2 /out", "1 2 2 /out"]
    assert Path(node.environ["CIUIC_HOSTFILE"]).read_text() == "node-0 slots=2\nnode-1 slots=2\n"


@pytest.mark.parametrize(
    ("endpoint", "nodes", "expected"),
    [
        ("localhost:0", (2, 2), (1, "localhost:0", {})),
        ("master:29400", (1, 4), (2, "10.0.0.1:20000", {"rank": 1})),
        ("master:29400", (4, 4), (4, "master:29400", {})),
    ],
)
def test_torchrun_rendezvous_is_pinned_if_it_fits(endpoint: str, nodes: tuple[int, int], expected: object) -> None:
    config = SimpleNamespace(rdzv_backend="c10d", rdzv_endpoint=endpoint, rdzv_configs={})
    config.min_nodes, config.max_nodes = nodes
    launcher_support.configure_torchrun(TOPOLOGY, config)
    assert (config.max_nodes, config.rdzv_endpoint, config.rdzv_configs) == expected


def test_torchrun_prints_no_traceback_for_sigterm(capfd: pytest.CaptureFixture[str]) -> None:
    class SignalException(Exception):
        def __init__(self, sigval: signal.Signals) -> None:
            self.sigval = sigval

    excepthook = Mock()
    errors = [SignalException(signal.SIGTERM), SignalException(signal.SIGHUP), ValueError()]
    for error in errors:
        launcher_support.print_torchrun_exception(excepthook, type(error), error, None)
    assert [call.args[1] for call in excepthook.call_args_list] == errors[1:]
    assert capfd.readouterr().err.count("received SIGTERM") == 1


def test_accelerate_gets_missing_options_and_starts_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACCELERATE_USE_CPU", "false")
    unset = ("num_machines", "machine_rank", "main_process_ip", "main_process_port", "deepspeed_multinode_launcher")
    options = SimpleNamespace(num_processes=6, cpu=True, **dict.fromkeys(unset))
    launcher_support.set_accelerate_topology(TOPOLOGY, options)
    launcher_support.select_accelerate_mode(options)
    assert [getattr(options, name) for name in unset] == [2, 1, "10.0.0.1", 20000, "standard"]
    assert (options.num_processes, options.multi_gpu, os.environ["ACCELERATE_USE_CPU"]) == (6, True, "true")


@pytest.mark.parametrize(("given", "used"), [("/job/hostfile", "/attempt/hostfile"), ("/my/hosts", "/my/hosts")])
def test_deepspeed_gets_missing_options(given: str, used: str) -> None:
    options = SimpleNamespace(hostfile=given, node_rank=-1, master_addr="")
    launcher_support.configure_deepspeed(TOPOLOGY, Path("/attempt"), options)
    assert (options.hostfile, options.node_rank, options.master_addr, options.no_ssh) == (used, 1, "10.0.0.1", True)


@pytest.mark.parametrize("known", [{}, {"no_ssh": False}])
def test_old_deepspeed_launcher_is_explained(known: dict[str, bool], capfd: pytest.CaptureFixture[str]) -> None:
    options = SimpleNamespace(hostfile="/my/hosts", master_addr="", **known)
    launcher_support.configure_deepspeed(TOPOLOGY, Path("/attempt"), options)
    assert ("0.14.5 or later" in capfd.readouterr().err) == (not known)


def test_only_trl_training_scripts_are_moved_below_torchrun() -> None:
    script = "/lib/trl/scripts/sft.py"
    assert launcher_support.run_trl_script(list, [sys.executable, script])[1:] == [
        "-m",
        "torch.distributed.run",
        script,
    ]
    assert launcher_support.run_trl_script(list, [sys.executable, "other.py"])[1:] == ["other.py"]
