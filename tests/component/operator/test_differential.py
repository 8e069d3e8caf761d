"""No program of the corpus ends worse with the real operator and a real agent than in a plain restart loop."""

import asyncio
import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.support.differential.corpus import PROGRAMS, Program
from tests.support.differential.processes import run_deepseek_job, run_plain_job
from tests.support.differential.runs import Comparison, compare
from tests.support.justified_warnings import list_own_warnings
from tests.support.needs import require
from tools.host import Need, provides
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import operator_process

MAX_CONCURRENT_PROGRAMS = 5

Compare = Callable[[Program], Comparison]


@pytest.fixture(scope="module")
def get_comparison(
    api: ApiServer, account: Path, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Compare]:
    """Run each program once for all tests. The first test of a light program runs all selected light ones."""
    items = [item for item in request.session.items if item.path == request.path]
    selected = {item.callspec.id for item in items if hasattr(item, "callspec")}
    if not provides(Need.MOUNTS):
        selected -= {program.name for program in PROGRAMS if program.needs_mounts}
    directory = tmp_path_factory.mktemp("differential")
    comparisons: dict[str, Comparison | BaseException] = {}

    async def run(program: Program, places: asyncio.Semaphore) -> Comparison:
        async with places:
            return await compare(program, directory / program.name, run_plain_job, partial(run_deepseek_job, api))

    async def run_all(programs: list[Program]) -> None:
        places = asyncio.Semaphore(MAX_CONCURRENT_PROGRAMS)
        results = await asyncio.gather(*(run(program, places) for program in programs), return_exceptions=True)
        comparisons.update(zip([program.name for program in programs], results, strict=True))

    def get(program: Program) -> Comparison:
        if program.needs_mounts:
            require(Need.MOUNTS)
        if program.name not in comparisons:
            light = [other for other in PROGRAMS if other.name in selected and other.is_light]
            asyncio.run(run_all(light if program.is_light else [program]))
        result = comparisons[program.name]
        if isinstance(result, BaseException):
            raise result
        return result

    with operator_process(account, directory / "operator") as operator:
        asyncio.run(operator.start())
        yield get


def for_programs(*names: str) -> pytest.MarkDecorator:
    """Parametrize a test with the named programs, or with all that need no real pod."""
    parameters = [
        pytest.param(program, id=program.name, marks=pytest.mark.suite(program.suite))
        for program in PROGRAMS
        if program.name in names or (not names and program.suite != "pods")
    ]
    return pytest.mark.parametrize("program", parameters)


@for_programs()
def test_program_ends_as_well_as_in_a_plain_job(get_comparison: Compare, program: Program) -> None:
    get_comparison(program).check()


@for_programs(
    "torn_declared_save",
    "timestamped_run",
    "trainer_nightly",
    "trainer_reference",
    "trainer_average",
    "trainer_average_tensors",
    "lightning_average",
)
def test_protection_is_active(get_comparison: Compare, program: Program) -> None:
    """An agent that does nothing would pass every comparison."""
    plain, ours = get_comparison(program).killed
    assert ours.has_succeeded and (not plain.has_succeeded or ours.work < plain.work), ours.log


def read_saves(volume: Path) -> dict[str, object]:
    """Return each name in the script's directory, with the content if that is a file of PyTorch or safetensors."""
    import safetensors.torch
    import torch

    readers = dict.fromkeys((".ckpt", ".pt", ".pth"), partial(torch.load, weights_only=False))
    readers[".safetensors"] = safetensors.torch.load_file
    paths = (path for path in volume.glob("out/**/*") if path.is_file() and "/.ciuic" not in str(path))
    return {str(path.relative_to(volume)): readers.get(path.suffix, lambda _: {})(path) for path in paths}


@for_programs("trainer_epochs", "trainer_average", "lightning_epochs", "lightning_average")
def test_files_of_the_script_are_its_own(get_comparison: Compare, program: Program) -> None:
    """The comparison only counts a framework's checkpoints, because they contain times and paths."""
    from torch.testing import assert_close

    comparison = get_comparison(program)
    plain, ours, killed = (read_saves(run.volume) for run in (*comparison.healthy, comparison.killed.ours))
    assert {name: list(content) for name, content in ours.items()} == {
        name: list(content) for name, content in plain.items()
    }
    models = [name for name in plain if name.endswith((".ckpt", ".safetensors"))]
    assert models
    for name in models:
        assert_close(*(saves[name].get("state_dict", saves[name]) for saves in (killed, plain)), rtol=0, atol=0)


@for_programs(*(program.name for program in PROGRAMS if program.pods > 1))
def test_last_save_of_each_pod_is_stored(get_comparison: Compare, program: Program) -> None:
    """On a volume that survives, the comparison would also pass if the agents had given up."""
    comparison = get_comparison(program)
    for ours in (comparison.healthy.ours, comparison.killed.ours):
        assert ours.committed_step >= 30, ours.log
        for rank in range(program.pods):
            assert any(f"shard {rank} of step 30".encode() in content for content in ours.stored.values()), ours.log


@for_programs("accelerate_state", "lightning_export", "smoke_test_first", "trainer_experts")
def test_state_is_verified(get_comparison: Compare, program: Program) -> None:
    """A hook that compares nothing would never report a false mismatch."""
    log = get_comparison(program).killed.ours.log
    assert '"outcome": "Verified"' in log, log


@for_programs("accelerate_loader", "lightning_best", "lightning_exact_only", "trainer_patience")
def test_first_batch_is_compared(get_comparison: Compare, program: Program) -> None:
    log = get_comparison(program).killed.ours.log
    assert "learning rate and next batch" in log, log


@for_programs("lightning_within_epoch", "trainer_stream")
def test_defect_of_a_save_is_reported_before_any_failure(get_comparison: Compare, program: Program) -> None:
    log = get_comparison(program).healthy.ours.log
    assert '"reason": "CheckpointAtRisk"' in log, log


@for_programs(*(program.name for program in PROGRAMS if program.late_slot is not None))
def test_late_pod_is_delayed(get_comparison: Compare, program: Program) -> None:
    assert "this pod starts late" in get_comparison(program).healthy.ours.log


@for_programs("used_volume")
def test_script_that_refuses_its_used_volume_is_told_to_overwrite(get_comparison: Compare, program: Program) -> None:
    ours = get_comparison(program).killed.ours
    assert "run/log.jsonl" in ours.results and "option to overwrite" in ours.log, ours.log


@for_programs("numbered_files")
def test_each_save_is_stored_only_once(get_comparison: Compare, program: Program) -> None:
    stored = get_comparison(program).healthy.ours.stored
    sizes = [len(content) for key, content in stored.items() if "chunks/" in key]
    assert 6 * 300_000 <= sum(sizes) < 6 * 301_000


@for_programs(
    *(program.name for program in PROGRAMS if program.name.startswith(("trainer_epochs", "lightning_epochs")))
)
def test_kill_in_the_second_epoch_is_resumed(get_comparison: Compare, program: Program) -> None:
    """A run from the start would have the right samples and weights too."""
    plain, ours = get_comparison(program).killed
    assert ours.work < plain.work, ours.log
    if not program.warning:
        status = json.loads(ours.log.splitlines()[-1])
        assert '"outcome": "Verified"' in ours.log and not list_own_warnings(status), status


@for_programs("clock_seed", "glob_on_newest_python")
def test_restart_is_warm(get_comparison: Compare, program: Program) -> None:
    """After a cold start, these programs could not show a value that a parent has kept."""
    assert '"kind": "Warm"' in get_comparison(program).killed.ours.log


@for_programs("lightning_dated")
def test_output_in_a_newly_dated_directory_is_stored(get_comparison: Compare, program: Program) -> None:
    ours = get_comparison(program).killed.ours
    assert any(b"the final report" in content for content in ours.stored.values()), ours.log
