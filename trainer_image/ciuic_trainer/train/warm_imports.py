"""Imported by the agent's fork server, for the ranks that it forks: all that the trainer imports, also what it imports late."""

import sys

UNUSED = ("boto3", "torchao")
"""accelerate and transformers import them where they are installed, for SageMaker and for weights that are stored quantized. That
takes a tenth of all."""

for name in UNUSED:
    sys.modules[name] = None  # type: ignore[assignment] # python's way to say that there is none
try:
    from . import trainer
    from .engine import adapter

    adapter.import_lazy_modules()
finally:
    for name in UNUSED:
        del sys.modules[name]

__all__ = ["trainer"]
