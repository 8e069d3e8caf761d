"""Tests for the cache of values that are derived from a spec."""

from ciuic_api.spec.job import JobSpec
from ciuic_operator.model.memoization import cache_per_instance
from tests.support import builders


def test_result_belongs_to_one_instance() -> None:
    calls = []

    @cache_per_instance
    def get_nodes(spec: JobSpec) -> int:
        calls.append(spec.nodes)
        return spec.nodes

    spec = builders.spec(nodes=1)
    assert get_nodes(spec) == get_nodes(spec) == 1 and calls == [1]
    # Each copy is freed at once, so the next one usually gets the same address.
    assert [get_nodes(spec.model_copy(update={"nodes": nodes})) for nodes in range(2, 9)] == list(range(2, 9))
