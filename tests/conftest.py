"""Settings for all tests."""

import gc

YOUNG_GENERATION_OBJECTS = 20_000


def pytest_collection_finish() -> None:
    """Keep imported modules and test parameters out of garbage collection, which saves about 15% of the CPU time."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_GENERATION_OBJECTS)
