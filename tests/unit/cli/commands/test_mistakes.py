"""The mistakes of new users. Each one either works, or gets an error that begins with the cause and has a remedy."""

import os
import re
import shlex
from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import pytest
from typer.testing import CliRunner

from ciuic_api.names import ANNOTATION_OWNER
from deepseekjob import Client, Task
from deepseekjob.cluster.kube import Cluster
from deepseekjob.errors import ClientError
from tests.support.cli_apps import app
from tests.support.projects import write_files
from tests.unit.cli.fake_api import TINY, run
from tests.unit.cli.projects import Project, project

__all__ = ["project"]

TRAIN = ["python", "train.py"]
MISTAKES: list[tuple[str, tuple[str, str] | dict[str, Any]]] = [
    ("run --name lr_0.1 -- python train.py", ("--name is 'lr_0.1'", "write --name lr-0-1")),
    ("run --memory 64GB -- python train.py", ("the job: spec.resources.requests.memory", "Gi")),
    ("run -e UNSET_NAME -- python train.py", ("--env UNSET_NAME copies a variable that is not set", "NAME=VALUE")),
    ("run -n storeless -- python train.py", ("namespace storeless has no default store", "add --store")),
    ("run", ("there is no command to run", "run -- python train.py")),
    ("submit train.py", ("There is no command 'submit'", "run -f FILE")),
    ("run -f train.py", ("train.py is a script", "run -- python train.py")),
    ("run -- python train.py large.bin", ("the project has 2 GiB", "--data")),
    ("download tiny", ("s3://bucket/runs/cli-rec/tiny has no files", "checkpoint directory")),
    ("run --gpus H100:8 -- python train.py", ("--gpus is 'H100:8'", "--gpus 8. To choose the type, add --class")),
    ("run --gpus-per-node 8 -- python train.py", {"ranksPerNode": 8}),
    ("run --time 1-12:30:00 -- python train.py", {"runPolicy": {"activeDeadlineSeconds": 131400}}),
    ("run --secret HF_TOKEN=made-up -- python train.py", {"command": TRAIN}),
    ("run -v /data:/data -- python train.py", ("There is no option -v", "--mount CLAIM:PATH")),
    ("run --env-file .env -- python train.py", ("There is no option --env-file", "--secret NAME")),
    ("cancel tiny", ("There is no command 'cancel'", "stop NAME")),
    ("wait tiny --timeout 0", ("tiny has not finished within 0 s", "status tiny")),
    ("list --mine", {}),
    ("run --requirements git.txt -- python train.py", {"command": TRAIN}),
    ("run -- uv run python train.py", {}),
    ("run -n missing -- python train.py", ("there is no namespace missing", "check --namespace")),
    ("run -- python trian.py", ("trian.py does not exist", "did you mean train.py?")),
    ("run -- python $PWD/train.py --in=$PWD", {"command": ["python", "/workspace/train.py", "--in=/workspace"]}),
    ("run -- train.py", {"command": TRAIN}),
    ("run -- srun python train.py", ("srun needs Slurm", "remove srun")),
    ("run -- 'python train.py && echo done'", {"command": ["sh", "-c", "python train.py && echo done"]}),
    ("run -- LR=1 python train.py", {"command": TRAIN, "env": [{"name": "LR", "value": "1"}]}),
    ("run --memory 64 -- python train.py", ("--memory is 64", "write 64Gi")),
]
"""Each command line, with the beginning and the remedy of its error, or else with fields of the job that it creates."""


@pytest.mark.parametrize(("line", "expected"), MISTAKES, ids=[line for line, _ in MISTAKES])
def test_mistake_works_or_is_explained(project: Project, line: str, expected: tuple[str, str] | dict[str, Any]) -> None:
    write_files(project.root, {"git.txt": "mylib @ git+https://example.com/mylib.git"})
    if "large.bin" in line:
        (project.root / "large.bin").touch()
        os.truncate(project.root / "large.bin", 2 * 2**30)
    words = [word.replace("$PWD", str(project.root)) for word in shlex.split(line)]
    if isinstance(expected, dict) and words[0] == "run":
        spec = project.plan(shlex.join(words[1:]))["spec"]
        assert {name: spec.get(name) for name in expected} == expected
        return
    namespace = words[2] if "-n" in words else "x"
    project.api.responses["GET /api/v1/namespaces/storeless"] = (200, {})
    project.api.responses["POST /apis/authentication.k8s.io/v1/selfsubjectreviews"] = (201, describe_user("ada"))
    project.api.responses[f"GET {TINY}"][1]["spec"] = {
        "nodes": 1,
        "command": TRAIN,
        "checkpoint": {"path": "s3://bucket/runs"},
    }
    project.api.responses["GET /api/v1/namespaces/cli-rec/pods"] = (200, {"items": []})
    project.monkeypatch.setattr("deepseekjob.cluster.results.open_run_store", lambda *_: nullcontext(project.store))
    project.monkeypatch.setattr("deepseekjob.cluster.kube.connect", lambda *_: Cluster(project.api, namespace))
    result = CliRunner().invoke(app, words, env={"COLUMNS": "300"})
    if isinstance(expected, dict):
        assert result.exit_code == 0, result.output
        return
    message = str(result.exception) if isinstance(result.exception, ClientError) else result.stderr.rpartition("─╮")[2]
    cause, remedy = expected
    assert result.exit_code != 0 and not project.list_writes()
    assert message.lstrip("\n│ ").startswith(cause) and remedy in message, message


def test_script_with_a_token_is_refused_with_its_line(project: Project) -> None:
    write_files(project.root, {"train.py": "login('hf_" + "qWeRtYuIoPaSdFgHjKlZxCvBnMqWeRtYuI')"})
    message = str(project.run("-- python train.py").exception)
    assert message.startswith("train.py has a Hugging Face token in line 1,") and "--secret NAME" in message


@pytest.mark.parametrize(
    ("arguments", "warning"),
    [
        ("--gpus 0 -- python train.py --hf_token hf_" + "qWeRtYuIoPaSdFgHjKlZxCvBnMqWeRtYuI", "with --secret NAME"),
        ("-- python train.py", "each pod gets 1 GPU"),
        ("--gpus 0 -- python -m trian", "did you mean train?"),
        ("--gpus 0 -- torchrun -m lab.stf", "did you mean lab.sft?"),
        ("--gpus 0 -- python -m train", None),
        ("--gpus 0 -- python -m pytest", None),
        ("--gpus 1 -- python train.py -m trian", None),
    ],
)
def test_likely_mistake_gets_a_warning(project: Project, arguments: str, warning: str | None) -> None:
    write_files(project.root, {"src/lab/sft.py": "", "test.py": ""})
    result = project.run(f"--detach {arguments}")
    assert result.exit_code == 0 and "qWeRt" not in result.output
    assert warning in result.stderr if warning else "warning" not in result.stderr


def describe_user(name: str) -> dict[str, Any]:
    return {"status": {"userInfo": {"username": name}}}


@pytest.mark.parametrize("user", ["ada", "bob"])
def test_mine_lists_the_jobs_of_the_user(project: Project, user: str) -> None:
    project.api.responses["POST /apis/authentication.k8s.io/v1/selfsubjectreviews"] = (201, describe_user(user))
    project.api.responses[f"GET {TINY}"][1]["metadata"]["annotations"] = {ANNOTATION_OWNER: "ada"}
    assert ("tiny" in run(project.monkeypatch, project.api, "list", "--mine").stdout) == (user == "ada")


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("torchrun --nproc-per-node 8 --standalone trian.py", "did you mean train.py"),
        ("python -u -m torch.distributed.run trian.py", "did you mean train.py"),
        ("uv run --extra gpu python trian.py", "did you mean train.py"),
        ("uv run trian.py", "did you mean train.py"),
        ("accelerate launch --config_file a.yaml sft.py", "did you mean scripts/sft.py"),
        ("'python trian.py && echo done'", "did you mean train.py"),
        ("bash launch.sh", "needs its absolute path"),
        ("./launch", "does not exist"),
        ("python ../other.py", "outside the uploaded directory"),
        ("python local.py", "add the line !local.py"),
        ("python ./scripts/../train.py --out generated.py", None),
        ("python linked/sft.py", None),
        ("python /opt/in-the-image.py", None),
        ("python -m lab.train --config new.py", None),
        ("torchrun -m lab.train new.py", None),
        ("python -c 'import lab' new.py", None),
        ("lab-train new.py", None),
        ("on-the-path.py", None),
        ("uv run --directory scripts sft.py", None),
        ("uv run --frozen lab-train new.py", None),
        ("'cd scripts && python sft.py'", None),
        ("'python train.py > new.py; python new.py'", None),
        ("'python $SCRIPTS/new.py'", None),
    ],
)
def test_only_a_script_that_cannot_exist_is_refused(project: Project, command: str, error: str | None) -> None:
    write_files(project.root, {"scripts/sft.py": "", "local.py": "", ".gitignore": "local.py"})
    (project.root / "linked").symlink_to("scripts")
    result = project.run(f"--dry-run -- {command}")
    assert error in str(result.exception) if error else result.exit_code == 0, result.exception


def plan_spec(project: Project, **settings: Any) -> Any:
    project.monkeypatch.setattr("deepseekjob.cluster.kube.connect", lambda *_: Cluster(project.api, "x"))
    with Client().plan(Task(**{"command": "python train.py", **settings})) as plans:
        return plans[0].job["spec"]


@pytest.mark.parametrize(
    ("limit", "seconds"),
    [("90m", 5400), ("1.5h", 5400), ("1h30m", 5400), ("2d", 172800), ("48:00:00", 172800), (timedelta(hours=1), 3600)],
)
def test_limits_and_numbers_become_fields(project: Project, limit: Any, seconds: int) -> None:
    spec = plan_spec(project, time_limit=limit, max_restarts=0, resume_args="--load 'a b'", cpu=2, env={"LR": 0.1})
    assert (spec["command"], spec["env"]) == (TRAIN, [{"name": "LR", "value": "0.1"}])
    assert spec["runPolicy"] == {"activeDeadlineSeconds": seconds} and spec["watchdog"] == {"restarts": {"max": 0}}
    assert spec["checkpoint"] == {"resumeArgs": ["--load", "a b"]} and spec["resources"]["requests"] == {"cpu": "2"}


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"directory": "nope"}, "directory is 'nope'"),
        ({"nodes": -1}, "--nodes is -1"),
        ({"gpus": 0.5}, "--gpus is 0.5"),
        ({"gpus": "H100:8"}, "--gpus 8"),
        ({"accelerator": "amd"}, "choose one of nvidia"),
        ({"memory": 64}, "write 64Gi"),
        ({"max_restarts": -1}, "--max-restarts is -1"),
        ({"time_limit": 3600}, "with its unit"),
        ({"env": ["A=1"]}, "pass a dictionary"),
        ({"secrets": {"HF_TOKEN": None}}, "HF_TOKEN has the type NoneType"),
        ({"env": {"A-B": "1"}}, "invalid variable name"),
    ],
)
def test_python_values_are_checked_like_options(project: Project, settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ClientError, match=re.escape(message)):
        plan_spec(project, **settings)
