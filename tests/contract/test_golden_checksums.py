"""Checks that golden data is never written again. It stands for what users have stored, which no release can change."""

import hashlib

import pytest

from tests.support import ROOT

GOLDEN = ROOT / "tests/golden"
CHECKSUMS = {
    "checkpoint-v2": "098b1f132636c69dff0239475cfa9611ae33c9192f7eb71bf283200dbcfe0cd9",
    "directory-checkpoint-v2": "d257c3b34ce42b9166202fe99b43311e595ab17ee3a3c0f7db278357e177d2b8",
    "1429caf1/adapter.tar.gz": "8c235b1a0c4ac3a30ddb71edaf358cc9bac33a175f4ef764683a622c49832c62",
    "1429caf1/cluster.tar.gz": "1d34ca14b98ef92423a623882ba449addb4d8ce14f675cc34b59b59248196e57",
    "1429caf1/finetune.tar.gz": "57fbeec9c2d392e26bed0cd4004a84ae14150f57bce12592ca31540c6818a71c",
    "1429caf1/job-file.tar.gz": "b6301456d007ae129769c2eb1f1860b13b7cce3f2676fc9bf49ef65598aabcf8",
    "1429caf1/mixture.tar.gz": "20600a1bd362f3b76a1b99419ff41825033961cc11bcff2ec11410cb3464b616",
    "1429caf1/script.tar.gz": "1c4438c0974702499c3d3dc8cb215a54b8dfcdbad0f3485929221869e58b8f1c",
    "b5948e6b/adapter.tar.gz": "6a78c28fa7fb0f05cebba3a99865a56b4bfa47ae7c380476676b3633c73cc3d4",
    "b5948e6b/cluster.tar.gz": "827d3d25e2719284742f26804d436c28d6d2aa56feb71396d1f51cc1db55ed39",
    "b5948e6b/finetune.tar.gz": "645df814fb6a3715affd5b3f71b501ca5bdec0510f67716e252710971b97341a",
    "b5948e6b/job-file.tar.gz": "0d41cc9150c108034b765f45831b59303cf9261d6e50b8750724a9be2ef2f1d6",
    "b5948e6b/mixture.tar.gz": "7f789eed056f2e6b162a648f57c1d7a13b01631ea1579ec1024a621a3b933b99",
    "b5948e6b/script.tar.gz": "c9a1901e7160a391f566fc1b970797e9f43138c2030c22e4b140e45eaf95e308",
    "80e24e47/finetune.tar.gz": "102370eacc19c892c2016cd5be8099f13f738c2632b5f0fa9ba4286870f54e2b",
    "80e24e47/loop.tar.gz": "51c799beafb6cd80a1795e871edba00fbff9b95fe53d2b84e718679cb9f0692f",
    "80e24e47/results.tar.gz": "90e125f7cd411ed35e398ad2a3df52fc6644096c30322a4cf8e6a6a6bfeeaf3b",
    "80e24e47/stage.tar.gz": "c74948cf82978da7f7c0ed6af1f484e8871d95cdf0e3442f9fbc0e538f33ad79",
    "aefa2740/loop-files.tar.gz": "7a8b01d7c573adcd69c861bc1df23f620554f0a568b17dfcb38937d213867c60",
    "aefa2740/objects-lightning.tar.gz": "d380167ac58238826e15f18a8c83ff92a5298bd29066fda12636043279533bae",
    "aefa2740/objects-trainer.tar.gz": "15005977cbca92d69a10762bf1bf06afa73f0b1f032c2f77040a86eaa7553460",
    "aefa2740/records.tar.gz": "6d1622b0f726f7be66c3cf094d91fe097c9a6fd4411630cf60a94c6b3b9bc2be",
    "aefa2740/seed.tar.gz": "fa11b9fa3775b5e13c1f1db29152422bfa0fc8be0d85ddab2c0b5e311afe7145",
    "aefa2740/trainer-files.tar.gz": "2a5ce2d1534bd53822def1c62beab1b0d99843712aa6ca35c94c110be9adf266",
}
"""Add each new directory or archive of tests/golden. Never change or remove an entry."""


def compute_checksum(path):
    """Return the SHA-256 of a file, or that of a directory's listing in the format of sha256sum."""
    if path.is_file():
        return hashlib.sha256(path.read_bytes()).hexdigest()
    names = sorted(file.relative_to(path).as_posix() for file in path.rglob("*") if file.is_file())
    listing = "".join(f"{compute_checksum(path / name)}  {name}\n" for name in names)
    return hashlib.sha256(listing.encode()).hexdigest()


@pytest.mark.parametrize("name", CHECKSUMS)
def test_golden_data_is_unchanged(name):
    assert compute_checksum(GOLDEN / name) == CHECKSUMS[name], (
        f"restore tests/golden/{name}, and add new data beside it"
    )


def test_all_golden_data_has_a_checksum():
    entries = (path.relative_to(GOLDEN) for path in GOLDEN.glob("*/*"))
    missing = {
        entry.as_posix(): compute_checksum(GOLDEN / entry)
        for entry in entries
        if entry.as_posix() not in CHECKSUMS and entry.parts[0] not in CHECKSUMS
    }
    assert not missing, f"add these to CHECKSUMS: {missing}"
