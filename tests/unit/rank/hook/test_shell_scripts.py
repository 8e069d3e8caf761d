"""Tests what the startup hook concludes from the text of a shell script."""

import subprocess

import pytest

from ciuic.hook import shell_scripts
from ciuic.protocol.records import ShellEffect

PROCESS = ["/usr/bin/python3", "/usr/bin/torchrun", "train.py", "--lr", "0.1"]


@pytest.mark.parametrize(
    "script",
    [
        "RUN || echo skipped; torchrun train.py",
        "RUN || exit 0",
        "torchrun train.py $OTHER; RUN || true",
        "A=1 env B=2 RUN > 'a log' 2>&1 ||\n  true",
        "RUN 2>&1 | tee log || continue",
        "RUN && python evaluate.py || true",
        'for lr in 1 0.1; do\n  torchrun train.py \\\n    --lr "${lr}" || { echo "$lr failed"; continue; }\ndone',
        'run() {\n  "$LAUNCHER" train.py "$@"\n}\nrun --lr 0.1 || true',
        "(cd src; RUN) || true",
        "if ! RUN; then echo skipped; fi; exit 1",
        "cat <<EOF\nit's (\nEOF\ncase $1 in\n a) RUN || true ;;\nesac  # don't stop",
    ],
)
def test_failure_is_tolerated(script: str) -> None:
    assert shell_scripts.is_tolerated(script.replace("RUN", "torchrun train.py --lr 0.1"), PROCESS)


@pytest.mark.parametrize(
    "script",
    [
        "RUN | tee log",
        "RUN; true  # || true",
        "RUN --smoke || true; RUN",
        "torchrun train.py || true; RUN",
        "$PIP install wandb || true\nRUN",
        "$CLEANUP || true\nRUN",
        "test -e done || RUN",
        "RUN | tee log || exit 1",
        'die() { echo "$1"; exit 1; }\nRUN || die failed',
        "if ! RUN; then exit 1; fi",
        "if true; then RUN; fi",
        "RUN\nif true; then echo 'a || b'; fi",
    ],
)
def test_failure_is_not_tolerated(script: str) -> None:
    assert not shell_scripts.is_tolerated(script.replace("RUN", "torchrun train.py --lr 0.1"), PROCESS)


@pytest.mark.parametrize(
    ("script", "launchers", "changing_value"),
    [
        ("pip install deepspeed; python train.py --strategy deepspeed  # torchrun a $(date)", 0, None),
        ("cd $(dirname $0); deepspeed --version; A=1 python -m torch.distributed.run a.py $((1 + 1))", 1, None),
        ('LAUNCH="accelerate launch"; $LAUNCH a.py --seed $RANDOM', 1, "$RANDOM"),
        ("run() { torchrun a.py out-$(date +%s); }; run; run", 2, "$(date"),
    ],
)
def test_launchers_and_changing_values_are_found(
    monkeypatch: pytest.MonkeyPatch, script: str, launchers: int, changing_value: str | None
) -> None:
    monkeypatch.setattr(shell_scripts, "_list_scripts", lambda: {script: PROCESS})
    assert (shell_scripts.count_launchers.__wrapped__(), shell_scripts.find_changing_value()) == (
        launchers,
        changing_value,
    )


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("python sft.py && torchrun dpo.py", True),
        ("./first.py; uv run python3 -u -m second", True),
        ("for lr in 1 0.1; do python train.py --lr $lr; done", True),
        ("for lr in 1 0.1; do bash one.sh $lr; done", True),
        ("cd src && A=1 python -m torch.distributed.run train.py 2>&1 | tee log", False),
        ("python -m pip install x; N=$(python -c 'print(1)'); python -V; cp a.py b.py; python train.py", False),
        ("for name in a b; do mkdir $name; done; deepspeed train.py", False),
    ],
)
def test_several_programs_are_recognized(script: str, expected: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shell_scripts, "_list_scripts", lambda: {script: PROCESS})
    assert shell_scripts.has_several_programs() is expected


PASSING = [
    "cd src\nRUN",
    "set -ex\nRUN\necho done",
    "set -euo pipefail\nRUN | tee log\necho done",
    "set +e\nset -o errexit\ncd . && RUN\necho done",
    "set -e\nfor seed in 1 2; do RUN; done\necho done",
    "set -e\nif ! true; then echo no; fi\nRUN\necho done",
    "if [ $N = 1 ]; then\n  RUN\nelse\n  torchrun other.py\nfi\n",
]
ONLY_PIPED = [
    "RUN 2>&1 | tee train.log",
    "set -e\npython prepare.py\nRUN |& tee -a log | grep loss\n\n# 完成\n",
    "train() {\n  RUN\n}\ntrain | tee log",
    "{ echo start; RUN; } 2>&1 | tee log",
    "if [ $N = 1 ]; then\n  RUN | tee log\nelse\n  torchrun other.py | tee log\nfi",
]
HIDING = [
    'RUN\necho "exit code $?"',
    "RUN\nif false; then exit 1; fi",
    "RUN\nsleep 5 &\nkill $!",
    "RUN | tee log\necho ${PIPESTATUS[0]}",
    "#!/bin/bash -e\nRUN\necho done",
    "set -e\nset +e\nRUN\necho done",
    "set -e\nset +o errexit\nRUN\necho done",
    "set -eo pipefail\nset +o pipefail\nRUN | tee log\necho done",
    "set -- -e\nRUN\necho done",
    "(set -e)\nRUN\necho done",
    "false && set -e\nRUN\necho done",
    "if false; then set -e; fi\nRUN\necho done",
    "set -e\nif RUN; then exit 1; fi",
    "set -e\nwhile RUN; do exit 1; done",
    "set -e\nRUN && echo done\necho end",
    "set -e\ntrap 'exit 0' EXIT\nRUN",
    "! RUN",
    "(exec RUN)\necho done",
    "RUN\necho done",
    "set -e\nRUN | tee log\nrm -r out",
    "RUN | tee log && ./upload.sh",
    "set -eo pipefail\nRUN | tee log || true",
    "if RUN | tee log; then echo done; fi",
    "if true; then RUN | tee log; fi\nrm -r out",
    "{ RUN; rm -r out; } | tee log",
    "for seed in 1 2; do RUN | tee log; done",
    "set -e\nRUN &\nwait",
    "./another-script.sh",
]


@pytest.mark.parametrize(
    ("script", "effect"),
    [(script, ShellEffect.PASSES_ON) for script in PASSING]
    + [(script, ShellEffect.ONLY_PIPE_HIDES) for script in ONLY_PIPED]
    + [(script, ShellEffect.MAY_HIDE) for script in HIDING],
)
def test_effect_of_a_script_on_a_failure(script: str, effect: ShellEffect) -> None:
    assert shell_scripts.find_shell_effect({script.replace("RUN", "torchrun train.py --lr 0.1"): PROCESS}) is effect


@pytest.mark.parametrize("script", PASSING)
def test_bash_fails_where_that_is_promised(script: str, tmp_path) -> None:
    text = "torchrun() { return 7; }\nN=1\n" + script.replace("RUN", "torchrun")
    assert subprocess.run(["bash", "-c", text], cwd=tmp_path, capture_output=True, check=False).returncode == 7


def test_line_after_a_piped_inner_script_may_have_run() -> None:
    inner = {"torchrun train.py --lr 0.1 | tee log": PROCESS}
    for outer, effect in (("bash run.sh", "ONLY_PIPE_HIDES"), ("set -e; bash run.sh; rm -r out", "MAY_HIDE")):
        assert shell_scripts.find_shell_effect(inner | {outer: ["bash", "run.sh"]}).name == effect
