"""Tests the adapter protocol: the conformance of every adapter, the guide's example, and adapters that are broken."""

import os
import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from ciuic.adapters.conformance import ConformanceError, check_adapter
from ciuic.hook.adapters import ADAPTERS
from ciuic.hook.adapters.adapter import BuiltInAdapter
from ciuic.ipc import processes
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import AdapterState
from tests.support import environments, simulated_gpus, workloads
from tests.support.adapter_example import EXAMPLE, GUIDE, install_example
from tests.support.processes.hooked import HookedAttempt
from tests.support.simulated_gpus.frameworks import SCRIPTS, install_megatron

PROGRAMS = Path(workloads.__file__).with_name("conforming_programs.py")


def read_states(attempt: HookedAttempt) -> dict[str, AdapterState]:
    return {use.name: use.state for use in processes.read_adapters(attempt.directory)}


def add_adapter(attempt: HookedAttempt, code: str, version: str = "1.0.0") -> None:
    """Install the guide's framework with other code for its adapter."""
    attempt.add_module("minitrain.py", EXAMPLE["minitrain.py"])
    attempt.add_module("minitrain_adapter.py", code)
    entry_points = (
        "[console_scripts]\na = b:c\n\n[ciuic.adapters]\nminitrain = minitrain_adapter:ADAPTER\n\n[z]\nd = e:f\n"
    )
    attempt.add_module(f"minitrain-{version}.dist-info/entry_points.txt", entry_points)


def break_example(old: str, new: str) -> str:
    assert old in EXAMPLE["minitrain_adapter.py"]
    return EXAMPLE["minitrain_adapter.py"].replace(old, new, 1)


# --- Conformance ---


def test_example_conforms(tmp_path: Path) -> None:
    environ = os.environ | {"PYTHONPATH": str(install_example(tmp_path))}
    command = [sys.executable, "-c", EXAMPLE["train.py"]]
    subprocess.run([sys.executable, "-m", "ciuic.adapters.conformance", "minitrain", *command], env=environ, check=True)


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("restored or resume", "resume", "no load of"),
        ("begin_training(trainer, trainer.step)", "begin_training(trainer, 0)", "step 10 was saved"),
        ("train_step, save, load", "train_step, load", "no save"),
        (
            "    with checkpoints.saving",
            "    path.with_name('step-10.json').unlink(True)\n    with checkpoints.saving",
            "is missing",
        ),
        ("checkpoints.report_load(path)", "checkpoints.report_load(path); trainer.weight = 0", "after a resume"),
        ('"1.0"', '"1.1"', "needs 1.1 or later"),
    ],
)
def test_conformance_test_finds_mistakes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old: str, new: str, error: str
) -> None:
    add_adapter(HookedAttempt(tmp_path), break_example(old, new))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "lib"))
    with pytest.raises(ConformanceError, match=error):
        check_adapter("minitrain", [sys.executable, "-c", EXAMPLE["train.py"]])


ENVIRONMENTS = {
    "lightning": "lightning",
    "torchtitan": "torchtitan",
    "swift.megatron": "ms-swift",
    "verl": "verl",
    "megatron.bridge": "megatron-bridge",
}
IMPORTS = {
    "torchtitan": "torchtitan.trainer",
    "megatron": "megatron_workarounds, megatron.training.training",
    "megatron.bridge": "bridge_workarounds, megatron.bridge.training.pretrain",
    "swift.megatron": "swift_workarounds, swift.megatron.trainers.base",
    "verl": "verl.trainer.ppo.ray_trainer",
}
"""These frameworks do not train in one process on a CPU, so they are only imported. Other tests of the suite resume
them."""


@pytest.mark.suite("frameworks")
@pytest.mark.parametrize("name", [adapter.name for adapter in ADAPTERS])
def test_built_in_adapter_conforms(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    python = sys.executable
    if name in ENVIRONMENTS:
        version = sys.executable if name in ("torchtitan", "swift.megatron", "megatron.bridge") else "3.11"
        python = str(environments.install(ENVIRONMENTS[name], version) / "bin/python")
    if "megatron" in name:
        variables = simulated_gpus.build_variables(tmp_path / "nccl")
        variables["PYTHONPATH"] += f":{install_megatron()}:{SCRIPTS}"
        for variable, value in variables.items():
            monkeypatch.setenv(variable, value)
    check_adapter(
        name,
        [python, "-c", f"import {IMPORTS[name]}"] if name in IMPORTS else [python, str(PROGRAMS), name],
        trains=name not in IMPORTS,
    )


@pytest.mark.parametrize("adapter", ADAPTERS, ids=lambda adapter: adapter.name)
def test_built_in_adapter_is_documented_optional_and_harmless_to_a_fork(
    adapter: BuiltInAdapter, tmp_path: Path
) -> None:
    (oldest,) = set(adapter.oldest_versions.values())
    assert re.search(rf"^\| `{adapter.name}` \|.*\| {oldest} \|[^|]+\|$", GUIDE, re.MULTILINE)
    attempt = HookedAttempt(tmp_path)
    for module in adapter.modules:  # This version of the framework has none of the expected functions.
        for package in (Path(*module.split(".")), *Path(*module.split(".")).parents[:-1]):
            attempt.add_module(f"{package}/__init__.py", "")
    program = f"import {', '.join(adapter.modules)}; print('trained')"
    assert attempt.run(program).endswith("trained\n")
    assert read_states(attempt)[adapter.name] is not AdapterState.DISABLED

    (tmp_path / "second").mkdir()
    disabled = HookedAttempt(tmp_path / "second")
    (disabled.directory / "lib").symlink_to(tmp_path / "lib")
    disabled.run(program, CIUIC_DISABLED_ADAPTERS=adapter.name)
    assert read_states(disabled)[adapter.name] is AdapterState.DISABLED


# --- Discovery and settings ---


def test_adapter_is_loaded_only_with_its_framework(tmp_path: Path) -> None:
    attempt = HookedAttempt(tmp_path)
    add_adapter(attempt, EXAMPLE["minitrain_adapter.py"])
    code = """
        import sys
        assert not {"minitrain_adapter", "minitrain", "importlib.metadata"} & {*sys.modules}
        import minitrain
        assert "minitrain_adapter" in sys.modules
    """
    assert attempt.run(code) == ""
    assert read_states(attempt) == {"minitrain": AdapterState.ACTIVE}


def test_installed_adapter_describes_its_framework(tmp_path: Path) -> None:
    attempt = HookedAttempt(tmp_path)
    fields = 'trusted_packages=("minitrain",), group_timeouts={"minitrain": timedelta(hours=1)}'
    add_adapter(attempt, "from datetime import timedelta\n" + break_example("modules=", f"{fields}, modules="))
    code = """
        import minitrain
        from ciuic.hook import group_timeouts
        from ciuic.hook.requested_saves.save_hooks import find_user_code
        assert group_timeouts.find_default_timeout("minitrain").total_seconds() == 3600
        assert find_user_code([minitrain.Trainer.__init__]) == ""
        assert find_user_code([lambda: None]) == "<lambda>"
    """
    assert attempt.run(code) == ""


@pytest.mark.parametrize("version", ["1.9", "1.10.0a0+git1", "0.0.0"])
def test_adapter_attaches_to_a_newer_or_unknown_version(tmp_path: Path, version: str) -> None:
    attempt = HookedAttempt(tmp_path)
    add_adapter(attempt, break_example('"1.0"', '"1.9.0"'), version)
    attempt.run(EXAMPLE["train.py"], LOCAL_RANK="0")
    assert (record := attempt.readers[0].read()) and record.step == 40


def test_nothing_is_attached_below_the_oldest_version(tmp_path: Path) -> None:
    attempt = HookedAttempt(tmp_path)
    attempt.add_module("torch-1.13.1.dist-info/METADATA", "")
    attempt.add_module(
        "torch/__init__.py", "from .serialization import save\nfrom unittest import mock\nnn = cuda = mock.Mock()"
    )
    attempt.add_module("torch/serialization.py", "def save(): pass")
    attempt.add_module("accelerate/__init__.py", "")
    attempt.add_module("accelerate/accelerator.py", "")
    output = attempt.run("import torch, accelerate.accelerator; assert not hasattr(torch.save, '__wrapped__')")
    (line,) = output.splitlines()
    assert "torch 1.13.1" in line and "2.1 or later" in line
    assert read_states(attempt) == dict.fromkeys(("torch", "accelerate"), AdapterState.UNSUPPORTED)


def test_disabled_adapter_is_not_imported_and_only_workers_report_a_misspelled_name(tmp_path: Path) -> None:
    attempt = HookedAttempt(tmp_path)
    names = "minitrain lightening"
    add_adapter(attempt, "print('imported')")
    assert attempt.run("import minitrain", CIUIC_DISABLED_ADAPTERS=names) == ""
    assert read_states(attempt) == {"minitrain": AdapterState.DISABLED}
    attempt.run("import minitrain", LOCAL_RANK="0", CIUIC_DISABLED_ADAPTERS=names)
    unknown = processes.read_adapters(tmp_path)[-1]
    assert (unknown.name, unknown.state) == ("lightening", AdapterState.UNKNOWN)
    assert "megatron.bridge, minitrain" in unknown.message


# --- Broken adapters ---


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("from ciuic", "raise SystemExit(3)\nfrom ciuic"),
        ("from ciuic", "form ciuic"),
        ('name="minitrain"', 'name="other"'),
        ("modules=", "trusted_packages=None, modules="),
        ("ADAPTER = ", "ADAPTER = None and "),
        ("around.__name__", "around.__name__.replace('load', 'missing')"),
        ("def train_step(original, trainer)", "def train_step(original)"),
        ("heartbeats.complete_batch(trainer.step)", "heartbeats.complete_batch(trainer.step); 1 / (15 - trainer.step)"),
        ("step=trainer.step", "step=trainer.missing"),
        ("checkpoints.end_stage()", "1 / 0"),
    ],
)
def test_broken_adapter_does_not_change_the_program(tmp_path: Path, old: str, new: str) -> None:
    attempt = HookedAttempt(tmp_path)
    add_adapter(attempt, break_example(old, new))
    lines = attempt.run(
        EXAMPLE["train.py"] + "import os; os._exit(0)", LOCAL_RANK="0", PYTHONUNBUFFERED="1"
    ).splitlines()
    weight = 0.0
    for _ in range(40):
        weight += 0.1 * (3 - weight)
    assert [line for line in lines if "DeepSeekJob:" not in line] == ["training from step 0", f"weight {weight}"]
    assert len(lines) == 3 and len(list(tmp_path.glob("output/step-*"))) == 4
    assert read_states(attempt) == {"minitrain": AdapterState.FAILED}
    record = attempt.readers[0].read()
    assert record is None or record.phase is Phase.SCRIPT, "the missing steps must not look like a hang"


def test_wrapper_keeps_the_errors_and_the_kind_of_a_method(tmp_path: Path) -> None:
    attempt = HookedAttempt(tmp_path)
    adapter = """
        from ciuic.adapters import Adapter, wrap
        def attach(module):
            for name in ("static", "create", "fail"):
                wrap(module.Tool, name, lambda original, *args: [original(*args)])
        ADAPTER = Adapter("minitrain", {"minitrain": attach}, {"minitrain": "1"})
    """
    add_adapter(attempt, textwrap.dedent(adapter))
    framework = """
        class Tool:
            static = staticmethod(lambda value: value)
            create = classmethod(lambda cls: cls)
            def fail(self): raise KeyError("own")
    """
    attempt.add_module("minitrain.py", framework)
    code = """
        from minitrain import Tool
        class Child(Tool): pass
        assert (Child().static(1), Child.create()) == ([1], [Child])
        Tool().fail()
    """
    assert attempt.run(code, exit_code=1).endswith("KeyError: 'own'\n")
    assert read_states(attempt) == {"minitrain": AdapterState.ACTIVE}


def test_broken_built_in_adapter_releases_its_stage(tmp_path: Path) -> None:
    attempt = HookedAttempt(tmp_path)
    attempt.add_module("transformers/__init__.py", "")
    attempt.add_module("transformers/trainer.py", "class Trainer:\n    def save_model(self): print('saved')")
    code = """
        import os
        from ciuic.adapters import checkpoints, heartbeats
        from transformers.trainer import Trainer
        checkpoints.begin_stage("Hugging Face Trainer", "out")
        heartbeats.begin_training(Trainer, 0)
        heartbeats.complete_batch(1)
        Trainer().save_model()  # The wrapper expects the attribute `args`.
        os._exit(0)
    """
    assert attempt.run(code, LOCAL_RANK="0", PYTHONUNBUFFERED="1").splitlines().count("saved") == 1
    assert read_states(attempt) == {"transformers": AdapterState.FAILED}
    assert (record := attempt.readers[0].read()) and record.phase is Phase.SCRIPT
