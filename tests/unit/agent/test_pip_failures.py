"""The explanations of pip's errors."""

from ciuic_agent.project.requirements import explain_pip_failure


def test_unreachable_index_suggests_local_wheels() -> None:
    output = ["Retrying after connection broken by 'NewConnectionError'", "No matching distribution found for humanize"]
    remedy = explain_pip_failure(output, "extra.txt", {}, {}).remedy or ""
    assert "pip download -d wheels -r extra.txt" in remedy and "PIP_FIND_LINKS=wheels" in remedy
