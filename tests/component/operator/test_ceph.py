"""Jobs whose store is a real Ceph RGW survive a crash and a lost pod. Run with `make test SUITE=storage`."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.support.differential.corpus import PROGRAMS
from tests.support.differential.processes import BUCKET, run_deepseek_job, run_plain_job
from tests.support.differential.runs import compare
from tests.support.processes.ceph_server import serve_ceph
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import OperatorProcess

pytestmark = pytest.mark.suite("storage")


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with serve_ceph(tmp_path_factory.mktemp("ceph"), BUCKET) as url:
        yield url


@pytest.mark.parametrize("name", ["disks_adapter", "lost_disk_mirror"])
async def test_job_resumes(name: str, api: ApiServer, operator: OperatorProcess, endpoint: str, tmp_path: Path) -> None:
    (program,) = (program for program in PROGRAMS if program.name == name)
    await operator.start()
    comparison = await compare(program, tmp_path, run_plain_job, partial(run_deepseek_job, api, s3_endpoint=endpoint))
    comparison.check()
    assert comparison.killed.ours.committed_step >= 30, comparison.killed.ours.log
