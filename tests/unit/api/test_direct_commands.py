"""Tests which commands count as free of shell logic, so that they restart warm without a verifiable resume."""

import shlex

import pytest

from ciuic_api.launchers import can_start_alone, runs_script_directly


@pytest.mark.parametrize(
    ("command", "is_direct"),
    [
        (["python3", "-m", "train"], True),
        (["env", "A=1", "llamafactory-cli", "train", "sft.yaml"], True),
        (["bash", "-c", "exec torchrun train.py --lr=1e-4\n"], True),
        (["bash", "-c", "torchrun train.py $RESUME"], False),
        (["bash", "-c", "[ -d out ] && torchrun train.py"], False),
        (["bash", "-c", "bash run.sh"], False),
        (["./run.sh"], False),
    ],
)
def test_only_plain_programs_and_launchers_are_direct(command: list[str], is_direct: bool) -> None:
    assert runs_script_directly(command) is is_direct


@pytest.mark.parametrize(
    ("command", "per_node", "is_allowed"),
    [
        ("torchrun --node-rank $(NODE_RANK) --master-addr $(MASTER_ADDR) train.py --lr 1", True, True),
        ("bash -c 'deepspeed train.py'", True, True),
        ("llamafactory-cli train sft.yaml", True, True),
        ("python train.py --local-rank $(LOCAL_RANK)", False, True),
        ("python train.py --rank $(RANK)", False, False),
        ("torchrun train.py --url $(MASTER_ADDR)", True, False),
        ("torchrun -m train --seed $(NODE_RANK)", True, False),
        ("env SHARD=$(NODE_RANK) torchrun train.py", True, False),
        ("torchrun --no-python ./worker.sh", True, False),
        ("uv run torchrun train.py", True, False),
        ("python driver.py", True, False),
        ("mpirun python train.py", True, False),
        ("bash -c 'python prepare.py && torchrun train.py'", True, False),
        ("bash run.sh", True, False),
    ],
)
def test_command_starts_alone_only_without_side_effects_or_its_position(
    command: str, per_node: bool, is_allowed: bool
) -> None:
    assert can_start_alone(shlex.split(command), per_node=per_node) == is_allowed
