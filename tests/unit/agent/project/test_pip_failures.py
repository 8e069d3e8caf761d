"""The explanations of pip's errors."""

import pytest

from ciuic_agent.project.requirements import explain_pip_failure


def test_unreachable_index_suggests_local_wheels() -> None:
    output = ["Retrying after connection broken by 'NewConnectionError'", "No matching distribution found for humanize"]
    remedy = explain_pip_failure(output, "extra.txt", {}, {}).remedy or ""
    assert "pip download -d wheels -r extra.txt" in remedy and "PIP_FIND_LINKS=wheels" in remedy


@pytest.mark.parametrize(
    ("output", "is_permanent"),
    [
        ("ERROR: HTTP error 502 while getting https://a/b.whl", False),
        ("ReadTimeoutError: HTTPSConnectionPool(host='a', port=443): Read timed out.", False),
        ("  fatal: unable to access 'https://a/b/': Could not resolve host: a", False),
        ("    ERROR: Could not find a version that satisfies the requirement wheel (from versions: none)", False),
        ("ERROR: Could not find a version that satisfies the requirement whel (from versions: none)", True),
        ("WARNING: Retrying after 'Read timed out.'\nERROR: Failed building wheel for a", True),
    ],
)
def test_only_errors_of_the_project_are_permanent(output: str, is_permanent: bool) -> None:
    assert explain_pip_failure(output.splitlines(), "extra.txt", {}, {}).is_permanent == is_permanent


def test_untrusted_certificate_is_no_network_failure() -> None:
    output = [
        "WARNING: Retrying after connection broken by 'SSLError([SSL: CERTIFICATE_VERIFY_FAILED])': /simple/six/",
        "ERROR: No matching distribution found for six",
    ]
    assert "PIP_CERT" in (explain_pip_failure(output, "extra.txt", {}, {}).remedy or "")
