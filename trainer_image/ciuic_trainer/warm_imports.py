"""Preloads all of the trainer's imports, including lazy ones, before its fork point so that ranks start faster."""

import sys

sys.modules["torchao"] = None  # type: ignore[assignment] # This hides it from transformers, which would import it needlessly.
try:
    from ciuic_trainer.engine.zero3 import setup

    from . import trainer

    setup.import_lazy_modules()
finally:
    del sys.modules["torchao"]

__all__ = ["trainer"]
