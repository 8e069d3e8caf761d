"""Tests which errors of the built-in trainer fail the job at once."""

import pytest

from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE
from ciuic_store.backends.base import ObjectNotFoundError, StoreAuthenticationError
from ciuic_trainer.__main__ import choose_exit_code
from ciuic_trainer.errors import ConfigurationError, MissingInputError, ResourceError


@pytest.mark.parametrize(
    ("cause", "fails_first_start", "fails_resume"),
    [
        (None, True, True),
        (ValueError(), True, True),
        (FileNotFoundError(), True, False),
        (ObjectNotFoundError(), True, False),
        (MissingInputError(), True, False),
        (OSError(116, "Stale file handle"), False, False),
        (MemoryError(), False, False),
        (StoreAuthenticationError(), False, False),
        (ResourceError(), False, False),
    ],
    ids=repr,
)
def test_only_a_lasting_error_fails_the_job(
    cause: Exception | None, fails_first_start: bool, fails_resume: bool
) -> None:
    error = ConfigurationError("training.data.path cannot be used")
    error.__context__ = cause
    codes = [choose_exit_code(error, is_resumed=is_resumed) for is_resumed in (False, True)]
    assert [code == CONFIGURATION_EXIT_CODE for code in codes] == [fails_first_start, fails_resume]
