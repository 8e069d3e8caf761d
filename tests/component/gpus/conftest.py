"""Provides a fork server whose processes have one GPU."""

import multiprocessing.forkserver
import os
from unittest.mock import patch

import pytest

from tests.support import gpus


@pytest.fixture(scope="module")
def gpu_context(tmp_path_factory):
    """The server is not the standard one, which other tests of this process may have started for the CPU."""
    variables = gpus.build_variables(tmp_path_factory.mktemp("gpu")) | {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
    server = multiprocessing.forkserver.ForkServer()
    server.set_forkserver_preload(["tests.support.processes.frozen_imports"])
    with patch.dict(os.environ, variables):
        server.ensure_running()
    with patch.object(multiprocessing.forkserver, "connect_to_new_process", server.connect_to_new_process):
        yield multiprocessing.get_context("forkserver")
    server._stop()
