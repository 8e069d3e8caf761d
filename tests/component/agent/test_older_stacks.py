"""Tests the parts of the hook that depend on the version of PyTorch, and that the differential suite does not reach."""

from pathlib import Path

import pytest

from tests.support.processes.hooked import HookedAttempt
from tests.support.stacks import STACKS, install_stack

pytestmark = [pytest.mark.suite("stacks"), pytest.mark.parametrize("stack", STACKS)]


def test_compiled_step_may_call_wrapped_functions(stack: str, tmp_path: Path) -> None:
    code = """
        import accelerate, torch
        accelerator, model, graphs = accelerate.Accelerator(cpu=True), torch.nn.Linear(2, 2), []
        optimizer, scaler = torch.optim.SGD(model.parameters(), 0.1), torch.cuda.amp.GradScaler(enabled=False)

        def record(graph, _inputs):
            graphs.append(graph)
            return graph

        @torch.compile(backend=record)
        def step(x):
            accelerator.backward(model(x).square().sum())
            scaler.step(optimizer)
            optimizer.zero_grad()

        counts = []
        for _ in range(5):
            step(torch.ones(2))
            counts.append(len(graphs))
        assert 0 < counts[0] == counts[-1], counts
    """
    assert "DeepSeekJob:" not in HookedAttempt(tmp_path, install_stack(stack)).run(code)


def test_distributed_and_automatic_saves_work(stack: str, tmp_path: Path) -> None:
    code = """
        from pathlib import Path
        import torch, torch.distributed.checkpoint as dcp
        from ciuic.adapters import checkpoints
        from ciuic.hook.requested_saves.file_pool import pooled_writer

        begun, state = [], {"weight": torch.rand(3)}
        checkpoints.begin_save = lambda path, **_: begun.append(str(path))
        dcp.save_state_dict(state, dcp.FileSystemWriter("save"), no_dist=True)
        dcp.load_state_dict(state, dcp.FileSystemReader("save"), no_dist=True)
        assert begun[0] == "save", begun
        with pooled_writer.pooling(Path("save"), Path("pool")):
            torch.save(state, "save/state.pt")
        assert pooled_writer.has_fallen_back == (torch.__version__ < "2.6")
        assert torch.equal(torch.load("save/state.pt")["weight"], state["weight"])
    """
    assert "The adapter" not in HookedAttempt(tmp_path, install_stack(stack)).run(code)
