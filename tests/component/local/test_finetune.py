"""`finetune` and `chat` with the real trainer and a small random model."""

import importlib.resources
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support import simulated_gpus
from tests.support.chat_models import make_messages
from tests.support.cli_apps import KUBERNETES_WORDS
from tests.support.local_runs import PROGRAM, build_environ, call, start_command

ARGUMENTS = ("finetune", "model", "data.jsonl", "--lr", "0.005", "--epochs", "5", "--sequence-length", "128")


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv("OMP_WAIT_POLICY")  # The trainer must set this itself.
    subprocess.run([sys.executable, "-m", "ciuic_trainer.commands.sample_model", tmp_path, "6"], check=True)
    return tmp_path


def find_name(project: Path, *arguments: str) -> str:
    output = call(project, *arguments, "--dry-run", "-o", "json").stdout
    return str(json.JSONDecoder().raw_decode(output)[0]["metadata"]["name"])


def test_qlora_run_survives_a_kill_and_ctrl_c_and_then_answers(project: Path) -> None:
    # The default schedule counts seconds, so a run that outlasts it on a fast host would be very long on a busy one.
    arguments = (*ARGUMENTS, "--qlora", "--epochs=10", "--set=checkpointEverySteps=8")
    name = find_name(project, *arguments)
    with start_command(project, name, *arguments) as run:
        job = run.wait_until(lambda job: job.last_checkpoint is not None)
        (record,) = [line for line in run.machine.get_run(name).log.read_text().splitlines() if "attempt 1: 4," in line]
        assert "1 cpu rank" in record
        max(run.list_processes(), key=psutil.Process.create_time).kill()
        run.wait_until(lambda later: later.attempt > job.attempt and later.ranks_started and later.step > job.step)
        run.process.send_signal(signal.SIGINT)
        assert run.wait() == -signal.SIGINT
    assert "on the CPU" in run.output and re.search(r"Step \d+ is saved", run.output), run.output
    assert "has no export yet" in call(project, "chat", name).stdout

    result = call(project, *arguments, env={"OMP_DISPLAY_ENV": "verbose"})
    assert result.returncode == 0 and f"Continuing run {name}" in result.stdout, result.stdout
    assert f"deepseekjob chat {name}" in result.stdout and "deprecat" not in (run.output + result.stdout).lower()
    assert set(re.findall(r"GOMP_SPINCOUNT = '(\d+)'", run.machine.get_run(name).log.read_text())) == {"0"}
    assert "already complete" in call(project, *arguments).stdout
    views = [call(project, *view).stdout for view in (["list"], ["status", name], ["status", name, "--history"])]
    assert KUBERNETES_WORDS.findall("".join([run.output, result.stdout, *views]).replace(str(project), "")) == []

    questions = "Count, 3.\n\nCount, 4.\n"
    chat = subprocess.run(
        [*PROGRAM, "chat", name], input=questions, cwd=project, env=build_environ(), capture_output=True, text=True
    )
    assert chat.stdout == "012345\n012345\n" and "4-bit weights" in chat.stderr, chat.stderr


ANSWERS = {"麦?": "<think>\n想.\n</think>\n\n燕麦.\n- b", "And?": "<think>\nOk.\n</think>\n\n1.\n2."}
ASK_TRANSFORMERS = """
import sys, transformers
tokenizer = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
model = transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype="float32")
for line in sys.stdin:
    messages = [{"role": "user", "content": line.strip()}]
    inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=True, return_tensors="pt")
    tokens = model.generate(inputs["input_ids"], max_new_tokens=60, do_sample=False)[0, inputs["input_ids"].shape[1] :]
    print(tokenizer.decode(tokens[:-1]))
"""


@pytest.mark.suite("components")
@pytest.mark.parametrize(("template", "opened"), [("deepseek_r1_distill", "<think>\n"), ("qwen3", "")])
def test_chat_gives_the_answers_of_transformers_with_reasoning_and_several_lines(
    project: Path, template: str, opened: str
) -> None:
    published = (importlib.resources.files("trl") / "chat_templates" / f"{template}.jinja").read_text()
    stop = "<|im_end|>" if template == "qwen3" else "<\uff5cend\u2581of\u2581sentence\uff5c>"
    (project / "model/chat_template.jinja").write_text(published.replace(stop, "<|end|>"))
    first, second = ANSWERS.items()
    records = [make_messages(*first), make_messages(*second), make_messages(*first, *second)] * 4
    records.append([])  # This invalid record causes a warning.
    (project / "data.jsonl").write_text("\n".join(json.dumps({"messages": messages}) for messages in records))
    options = ("--name=a", "--lr=0.005", "--epochs=25", "--set=lora.rank=32", "--set=data.onInvalid=Skip")
    output = call(project, "finetune", "model", ".", *options).stdout
    assert output.count("warning:") == 1, output
    start = output.partition("step 1/")[0].splitlines()
    assert "Run a completed" in output and len([line for line in start if "warning" not in line]) <= 6, output
    assert "memory: about" in call(project, "logs", "a").stdout

    def ask(*command: str) -> subprocess.CompletedProcess[str]:
        questions = "\n".join(ANSWERS)
        return subprocess.run(
            command, input=questions, cwd=project, env=build_environ(), capture_output=True, text=True
        )

    expected = "".join(f"{answer}\n" for answer in ANSWERS.values())
    answered = ask(*PROGRAM, "chat", "a")
    assert answered.stdout == expected and "has changed" not in answered.stderr
    assert call(project, "checkpoints", "export", "a", "merged", "--dtype", "fp32").returncode == 0
    assert ask(sys.executable, "-c", ASK_TRANSFORMERS, "merged").stdout == (expected.replace(opened, ""))

    (project / "model/config.json").write_text("{}")
    assert "has changed since run a was trained" in ask(*PROGRAM, "chat", "a").stderr


@pytest.mark.suite("components")
def test_small_disk_fails_the_preview_and_the_run_before_the_first_step(project: Path) -> None:
    (project / "small").mkdir()
    script = 'mount -t tmpfs -o size=1m tmpfs small && exec "$@"'
    for options in (["--dry-run"], []):
        command = ["unshare", "-rm", "sh", "-c", script, "sh", *PROGRAM, *ARGUMENTS, "--store", "small", *options]
        result = subprocess.run(command, cwd=project, env=build_environ(), capture_output=True, text=True)
        output = result.stdout + result.stderr
        assert result.returncode == os.EX_CONFIG and "on a larger disk with --store DIRECTORY" in output, output
        assert "step 1/" not in output and "Would run" not in output


@pytest.mark.suite("frameworks")
def test_qlora_trains_in_fp16_on_a_t4(project: Path) -> None:
    variables = simulated_gpus.build_variables(project / "gpus", count=1, capability=75)
    result = call(
        project, *ARGUMENTS, "--epochs=2", "--qlora", "--set=data.heldOutEvery=20", env=variables, timeout_seconds=600
    )
    assert result.returncode == 0 and "on 1 GPU" in result.stdout and "Using fp16" in result.stdout, result.stdout
    losses = [float(loss) for loss in re.findall(r"\| held-out loss (\S+)", result.stdout)]
    assert losses[-1] < losses[0] - 1


@pytest.mark.suite("frameworks")
def test_gpu_that_pytorch_has_no_code_for_is_refused(project: Path) -> None:
    result = call(project, *ARGUMENTS, env=simulated_gpus.build_variables(project / "gpus", count=1, capability=70))
    assert result.returncode and "(compute capability 7.0); install an older one with `pip install" in result.stdout
