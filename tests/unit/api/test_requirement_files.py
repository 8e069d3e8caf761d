"""Tests how a pip requirements file is reduced to a list of lines."""

from pathlib import Path

from ciuic_api.requirements import get_marker, parse_requirement, read_requirements_file


def test_included_files_are_read_once_and_keep_their_paths(tmp_path: Path) -> None:
    (tmp_path / "lists/wheels").mkdir(parents=True)
    (tmp_path / "main.txt").write_text("# All\n-r lists/base.txt\n-e .\ntorch/extension\ngit+https://host/a#egg=a\n")
    base = '-r ../main.txt\r\n-f wheels\r\nTorch==2.1 ; os_name == "posix" \\\r\n  --hash=sha256:0  # old\r\n'
    (tmp_path / "lists/base.txt").write_bytes(base.encode("utf-16"))
    links, torch, *others = read_requirements_file(tmp_path / "main.txt")
    assert links == f"-f {tmp_path}/lists/wheels"
    assert (parse_requirement(torch), get_marker(torch)) == (("torch", []), '; os_name == "posix"')
    assert others == ["-e .", "torch/extension", "git+https://host/a#egg=a"]
    assert not any(parse_requirement(line)[0] for line in others)
