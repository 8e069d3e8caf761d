"""Preloads the trainer in the tests' fork server, and freezes its objects as the agent's fork server does.

Otherwise, each full garbage collection in a forked rank scans and copies the memory of all imported modules.
"""

import gc
import importlib

gc.disable()
importlib.import_module("ciuic_trainer.warm_imports")
gc.freeze()
gc.enable()
