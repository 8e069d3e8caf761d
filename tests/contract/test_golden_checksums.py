"""Checks that golden data is never written again. It stands for what users have stored, which no release can change."""

import hashlib

import pytest

from tests.support import ROOT

CHECKSUMS = {
    "checkpoint-v2": "098b1f132636c69dff0239475cfa9611ae33c9192f7eb71bf283200dbcfe0cd9",
    "directory-checkpoint-v2": "d257c3b34ce42b9166202fe99b43311e595ab17ee3a3c0f7db278357e177d2b8",
}
"""Add each new directory of tests/golden. Never change or remove an entry."""


@pytest.mark.parametrize("name", CHECKSUMS)
def test_golden_data_is_unchanged(name):
    directory = ROOT / "tests/golden" / name
    files = {path.relative_to(directory).as_posix(): path for path in directory.rglob("*") if path.is_file()}
    listing = "".join(f"{hashlib.sha256(files[file].read_bytes()).hexdigest()}  {file}\n" for file in sorted(files))
    checksum = hashlib.sha256(listing.encode()).hexdigest()
    assert checksum == CHECKSUMS[name], f"restore tests/golden/{name}, and put new data into a new directory"
