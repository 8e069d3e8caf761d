"""Tests which statements a parent may run once for all attempts."""

from pathlib import Path

import pytest

from ciuic.hook.forks.statements import find_computing_lines


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("import os\nos.environ['A'] = '1'\nsys.path.insert(0, str(Path(__file__).resolve().parents[1]))", []),
        ("class Model(nn.Module):\n    size: int | None = 4\n    def forward(self):\n        return f()", []),
        ("if __name__ == '__main__':\n    import torch\n    main()", [3]),
        ("try:\n    import a\nexcept ImportError:\n    install()", [4]),
        ("import a; started = time.time()", [1]),
        ("@register\ndef f():\n    pass", [1, 2, 3]),
        ("features = [0] * 1000000000\ngrid = numpy.mgrid[0:9999, 0:9999]", [1, 2]),
        ("resume = sys.argv[-1]\nfrom sys import argv", [1, 2]),
        ("latest = Path('latest').resolve()", [1]),
    ],
)
def test_computing_lines(tmp_path: Path, source: str, lines: list[int]) -> None:
    (tmp_path / "train.py").write_text(source)
    assert sorted(find_computing_lines(str(tmp_path / "train.py"))) == lines
