"""Preloads the trainer in the tests' fork server, and freezes its objects as a parent at its fork point does.

Otherwise, each full garbage collection in a forked rank scans and copies the memory of all imported modules.
"""

import gc
import importlib

gc.disable()
importlib.import_module("ciuic_trainer.warm_imports")
# Each rank would import these, and with them pytest and boto3, to find the functions that it is asked to run.
importlib.import_module("tests.support.processes.ranks")
importlib.import_module("tools.processes.s3_server")
importlib.import_module("ciuic_trainer.commands.tokenize")
gc.freeze()
gc.enable()
