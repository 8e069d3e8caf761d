"""A torchtitan configuration for `--module tiny_llama --config tiny_llama`."""

import os

from torchtitan.components.checkpointer.dcp import CheckpointManager
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


def tiny_llama():
    os.chdir(os.environ["ASSETS"])  # The recipe has relative paths.
    config = llama3_debugmodel(seq_len=32)
    config.model.layers = config.model.layers[:1]
    config.training.steps = int(os.environ["STEPS"])
    config.training.disable_cuda_graphs = True
    config.debug.seed = 1
    config.dataloader.max_num_documents = 64
    interval = int(os.environ["SAVE_INTERVAL"])
    async_mode = os.environ.get("ASYNC_MODE", "disabled")
    config.checkpointer = CheckpointManager.Config(interval=interval, async_mode=async_mode)
    return config
