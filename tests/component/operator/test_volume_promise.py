"""After any stop that the agent survives, a generated program finds what it would find on a volume, except for a save
that is provably unfinished. After a lost node, it finds a stored version.

A failure names a directory with the program `ours/train.py`, the agents' logs, and what each start has found.
"""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.suites import SLOW
from tests.support.differential.generated_runs import compare_with_volume
from tests.support.differential.generator import (
    Declaration,
    Habit,
    Layout,
    Point,
    Stop,
    Storage,
    generate_program,
)
from tests.support.needs import require
from tools.host import Need, provides
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import operator_process

SEEDS = range(60)
SLOW_SEEDS = (0, 2, 3, 5, 6, 10, 12, 17, 19, 21, 35, 41)
MAX_CONCURRENT_PROGRAMS = 6

Compare = Callable[[int], list[str]]


def needs_mounts(seed: int) -> bool:
    return generate_program(seed).storage is Storage.DISKS


@pytest.fixture(scope="module")
def get_differences(
    api: ApiServer, account: Path, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Compare]:
    """Run all selected programs for the first test, because they mostly wait."""
    items = [item for item in request.session.items if item.path == request.path]
    seeds = [int(item.callspec.id) for item in items if hasattr(item, "callspec")]
    if not provides(Need.MOUNTS):
        seeds = [seed for seed in seeds if not needs_mounts(seed)]
    directory = tmp_path_factory.mktemp("generated")

    async def run(seed: int, places: asyncio.Semaphore) -> list[str]:
        async with places:
            return await compare_with_volume(api, generate_program(seed), directory / str(seed))

    async def run_all() -> list[list[str] | BaseException]:
        places = asyncio.Semaphore(MAX_CONCURRENT_PROGRAMS)
        return await asyncio.gather(*(run(seed, places) for seed in seeds), return_exceptions=True)

    with operator_process(account, directory / "operator") as operator:
        asyncio.run(operator.start())
        results = dict(zip(seeds, asyncio.run(run_all()), strict=True))

    def get(seed: int) -> list[str]:
        print(f"The files of this run are in {directory / str(seed)}.")
        result = results[seed]
        if isinstance(result, BaseException):
            raise result
        return result

    yield get


@pytest.mark.parametrize(
    "seed",
    [pytest.param(seed, marks=pytest.mark.suite(SLOW if seed in SLOW_SEEDS else "components")) for seed in SEEDS],
)
def test_next_start_finds_what_a_volume_has(get_differences: Compare, seed: int) -> None:
    if needs_mounts(seed):
        require(Need.MOUNTS)
    differences = get_differences(seed)
    assert not differences, "\n".join(differences)


def test_slow_suite_covers_all_features() -> None:
    covered = {feature for seed in SLOW_SEEDS for feature in generate_program(seed).list_features()}
    assert covered == {*Storage, *Declaration, *Layout, *Habit, *Stop, *Point}
