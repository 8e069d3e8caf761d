"""Tests which settings the comparison shows, and that it keeps secrets to itself."""

import json

import pytest

from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.masking import build_archived_spec
from ciuic_cli.dashboard.differences import RunSpec, find_differences
from deepseekjob.cluster.job_summary import get_command

HIDDEN = [{"text": None, "variant": 0}, {"text": None, "variant": 1}]
UNKNOWN = {"text": None, "variant": None}


def live(command="python train.py", **spec):
    if "training" not in spec:
        spec["command"] = command.split() if isinstance(command, str) else command
    return RunSpec(get_command(spec), spec)


def archive(run):
    spec = build_archived_spec(JobSpec.model_validate(run.spec))
    return RunSpec(get_command(spec), spec, is_archived=True)


def with_variable(name, value):
    return live(env=[{"name": name, "value": value}])


def compare(*runs):
    """Return the cells by column. A cell that shows its whole value is that text."""
    return {
        column["name"]: [
            cell["text"] if cell and cell["text"] and cell["variant"] is None else cell for cell in column["cells"]
        ]
        for column in find_differences(runs)
    }


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("a.py --epochs 3 --workers 1 --seed 1", "a.py --epochs 3 --workers 1 --seed 3", {"--seed": ["1", "3"]}),
        ("a.py --lr=1 -n 2", "a.py -n 2 --lr 1", {}),
        ("a.py --pad_token_id 512", "a.py --pad_token_id 0", {"--pad_token_id": ["512", "0"]}),
        ("a.py --max-token-length 512", "a.py --max-token-length 64", {"--max-token-length": ["512", "64"]}),
        ("a.py --bf16 --shift -1", "a.py --shift -2", {"--bf16": ["✓", None], "--shift": ["-1", "-2"]}),
        ("a.py --betas 0.9 0.95", "a.py --betas 0.9 0.99", {"--betas": ["0.9 0.95", "0.9 0.99"]}),
        ("a.py --tag x --tag y", "a.py --tag y", {"--tag": ["x y", "y"]}),
        ("a.py model.depth=2 +x=1", "a.py model.depth=4 +x=1", {"model.depth": ["2", "4"]}),
        ("torchrun --standalone a.py", "torchrun --standalone b.py", {"command": ["torchrun a.py", "torchrun b.py"]}),
        (
            ["bash", "-ec", "cd /x && LR=1 python a.py \\\n --name 'a b'"],
            ["bash", "-ec", "cd /x && LR=2 python a.py --name c"],
            {"LR": ["1", "2"], "--name": ["a b", "c"]},
        ),
        (
            ["bash", "-c", "# don't resume\npython a.py --tag a#1 --note '# a' --lr 1 # it's low\necho done\n"],
            ["bash", "-c", "# don't resume\npython a.py --tag a#2 --note '# b' --lr 2\necho done"],
            {"--tag": ["a#1", "a#2"], "--note": ["# a", "# b"], "--lr": ["1", "2"]},
        ),
        (["sh", "-c", "it's"], ["sh", "-c", "it's"], {}),
    ],
)
def test_each_differing_option_has_a_column(first, second, expected) -> None:
    assert compare(live(first), live(second)) == expected


@pytest.mark.parametrize(
    "build",
    [
        lambda secret: live(f"a.py --hf-token {secret}"),
        lambda secret: live(f"a.py --hf-token {secret}=="),
        lambda secret: live(f"a.py --hf-token -{secret}"),
        lambda secret: live(["a.py", f"--password=a {secret}"]),
        lambda secret: live(f"a.py --url https://me:{secret}@host/"),
        lambda secret: live(["sh", "-c", f"DATABASE='a {secret}' python a.py"]),
        lambda secret: with_variable("DATABASE", secret),
        lambda secret: live(env=[{"name": "A", "valueFrom": {"secretKeyRef": {"name": secret, "key": "k"}}}]),
        lambda secret: live(training={"deepspeed": {"comet": {"api_key": secret}}}),
    ],
)
def test_secret_only_says_that_it_differs(build) -> None:
    (column,) = find_differences([build("hunter2-a"), build("hunter2-b"), build("hunter2-a")])
    assert [cell["variant"] for cell in column["cells"]] == [0, 1, 0]
    assert "hunter" not in json.dumps(column)
    assert find_differences([build("hunter2-a"), build("hunter2-a")]) == []


@pytest.mark.parametrize(
    ("name", "values", "is_shown"),
    [
        ("LR", ["3e-4", "0.001"], True),
        ("MAX_TOKENS", ["512", "-1"], True),
        ("USE_FLASH", ["True", "false"], True),
        ("DB_PASSWORD", ["1234", "5678"], False),
        ("PIN", ["1234", "5678"], False),
        ("ACCOUNT", ["123456789012", "210987654321"], False),
        ("MODEL", ["small", "large"], False),
    ],
)
def test_variable_is_shown_only_as_a_harmless_number_or_boolean(name, values, is_shown) -> None:
    assert compare(*(with_variable(name, value) for value in values)) == {name: values if is_shown else HIDDEN}


def test_variable_of_the_pod_template_is_the_same_as_one_of_the_spec() -> None:
    template = {"spec": {"containers": [{"name": "trainer", "env": [{"name": "LR", "value": "1"}]}]}}
    assert compare(live(podTemplate=template), with_variable("LR", "1")) == {}
    assert compare(live(podTemplate=template), live()) == {"LR": ["1", None]}


def test_fields_of_training_are_compared_with_their_defaults() -> None:
    runs = [live(training={"steps": 5, **fields}) for fields in ({}, {"seed": 42}, {"seed": 1})]
    assert compare(*runs) == compare(*map(archive, runs)) == {"training.seed": ["42", "42", "1"]}
    assert compare(runs[0], live()) == {"command": [None, "python train.py"], "training.steps": ["5", None]}


def test_blocks_and_lists_of_training_are_compared_by_field() -> None:
    model = {"pretrained": "org/model"}
    assert compare(live(training={"model": model, "lora": {}}), live(training={"model": model})) == {
        "training.lora": ["✓", None]
    }
    runs = [live(training={"data": {"sources": [{"path": "/a"}, {"path": path}]}}) for path in ("/b", "/c")]
    assert compare(*runs) == {"training.data.sources[1].path": ["/b", "/c"]}


def test_deleted_job_equals_itself_and_gives_no_hash_away() -> None:
    env = [{"name": "LR", "value": "1"}, {"name": "DATABASE", "value": "hunter2"}, {"name": "EMPTY"}]
    run = live(["sh", "-c", "A=1 python a.py --hf-token hunter2"], env=env)
    assert compare(run, archive(run)) == {}
    one, two = with_variable("LR", "1"), with_variable("LR", "2")
    assert compare(archive(one), archive(two)) == {"LR": HIDDEN}
    assert compare(one, archive(one), archive(two)) == {"LR": ["1", "1", HIDDEN[1]]}


@pytest.mark.parametrize(
    "spec", [{}, {"env": "#1234abcd"}, {"podTemplate": "#1234abcd"}, {"env": [1], "training": [], "args": "#1234abcd"}]
)
def test_what_an_archive_lacks_is_unknown(spec) -> None:
    damaged = RunSpec(("python", "train.py"), spec, is_archived=True)
    assert compare(with_variable("LR", "1"), damaged) == {}
    assert compare(with_variable("LR", "1"), with_variable("LR", "2"), damaged) == {"LR": ["1", "2", UNKNOWN]}


def test_swept_option_comes_first() -> None:
    assert list(compare(live("a.py -x 1 -s 1"), live("a.py -x 1 -s 2"), live("a.py -s 3"))) == ["-s", "-x"]


def test_long_values_that_differ_at_their_end_say_so() -> None:
    cells = compare(*(live(f"a.py --prompt {'x' * 5000}{end}") for end in "ab"))["--prompt"]
    assert cells == [{"text": "x" * 200 + "…", "variant": variant} for variant in (0, 1)]
