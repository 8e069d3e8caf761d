"""Tells the errors that a checkpoint causes while it is loaded from those of the environment."""

import re
from collections.abc import Iterable

from ciuic_agent.ranks.exit_cause import mask_numbers
from ciuic_api.signatures import Scope, match_signature
from ciuic_api.wire.messages import LoadFailure

_ENVIRONMENT = re.compile(
    r"MemoryError|[Oo]ut of memory|allocate memory|bad_alloc|\b(CUDA|HIP|NPU|NCCL|HCCL)|\b[Gg]loo\b|AcceleratorError"
    r"|Dist\w*Error|Connection|BrokenPipe|\[Errno (?!(2|20|21)\])|\(os error (?!2\))|HTTP\w*Error|ClientError"
    r"|Actor\w+Error|WorkerCrashedError|ObjectLostError"
)
"""Matches errors of devices, memory, networks and stores that have no signature. A missing file is the checkpoint's fault."""
_PATH = re.compile(r"/[^\s'\"]+")


def find_load_failure(errors: Iterable[str]) -> LoadFailure | None:
    """Judge the load errors of a pod's processes. Each begins with its summary. One that blames the environment excuses all."""
    texts = sorted(filter(None, errors))
    for text in texts:
        signature = match_signature(text)
        if _ENVIRONMENT.search(text) or (signature is not None and signature.scope is not Scope.SPEC):
            return None
    if not texts:
        return None
    summary = texts[0].partition("\n")[0]
    return LoadFailure(error=summary, fingerprint=mask_numbers(_PATH.sub("/", summary)))
