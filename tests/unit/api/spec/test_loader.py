"""Tests the limits of a job file, and the forms in which people save it."""

from pathlib import Path

import pytest

from ciuic_api.spec.loader import MAX_FILE_BYTES, MAX_FILE_DEPTH, load_documents
from deepseekjob.errors import ClientError
from deepseekjob.manifests.validation import read_file

DOUBLING = "a0: &a0 {x: y}\n" + "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(28))
DEEPENING = "a0: &a0 x\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}]\n" for n in range(99))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a:\n  " + "[" * 100_000, "line 2 is nested more than 64 levels"),
        ("a: &a [*a]", "line 1 is nested more than 64 levels"),
        (DEEPENING, "line 64 is nested more than 64 levels"),
        (DOUBLING, "with its aliases expanded, has more than 4 MiB"),
        ("#" * (MAX_FILE_BYTES + 1), "has more than 4 MiB"),
    ],
    ids=["deep", "recursive", "deep aliases", "large aliases", "large"],
)
def test_a_file_beyond_a_limit_is_refused(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        load_documents(text)


def test_aliases_and_nesting_within_the_limits_work() -> None:
    assert load_documents("a: &a {x: 1}\nb: {<<: *a, y: 2}") == [{"a": {"x": 1}, "b": {"x": 1, "y": 2}}]
    assert len(load_documents("[" * MAX_FILE_DEPTH + "]" * MAX_FILE_DEPTH)) == 1


def test_pasted_json_may_be_indented_with_tabs() -> None:
    assert load_documents('a: {\n\t"b": {\n\t\t"c":\t1\n\t}\n}') == [{"a": {"b": {"c": 1}}}]


@pytest.mark.parametrize("codec", ["utf-8-sig", "utf-16", "gbk"])
def test_a_job_file_may_come_from_windows(tmp_path: Path, codec: str) -> None:
    (tmp_path / "job.yaml").write_bytes("path: 数据.csv\r\n".encode(codec))
    assert read_file(tmp_path / "job.yaml") == "path: 数据.csv\n"


def test_a_large_file_is_refused_before_it_is_decoded(tmp_path: Path) -> None:
    (tmp_path / "model.bin").write_bytes(b"\xff" * (MAX_FILE_BYTES + 1))
    with pytest.raises(ClientError, match="has more than 4 MiB"):
        read_file(tmp_path / "model.bin")
