"""Tells the errors that a checkpoint causes while it is loaded from those of the environment."""

import re
from collections.abc import Iterable

from ciuic_agent.ranks.exit_cause import mask_numbers
from ciuic_api.signatures import is_environmental
from ciuic_api.wire.messages import LoadFailure

_PATH = re.compile(r"/[^\s'\"]+")


def find_load_failure(errors: Iterable[str]) -> LoadFailure | None:
    """Judge the load errors of a pod's processes. Each begins with its summary. One that blames the environment excuses all."""
    texts = sorted(filter(None, errors))
    if not texts or any(map(is_environmental, texts)):
        return None
    summary = texts[0].partition("\n")[0]
    return LoadFailure(error=summary, fingerprint=mask_numbers(_PATH.sub("/", summary)))
