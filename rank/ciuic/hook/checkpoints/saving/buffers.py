"""Finds the files of a save that a plain loop has first written into a buffer, as mmengine and ultralytics do.

After `torch.save` has put the training state into a buffer, each file of the buffer's size that the thread writes
before its next step is a save. To see these writes, `open` gives that thread files whose class reports them.
"""

from __future__ import annotations

import builtins
import io
import os
import stat
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from ciuic.ipc.checkpoint_directory import Scope
from ciuic.protocol.variables import RESUME_ENV

from ...observations.paths import resolve
from ...patching import after_fork, guarded
from .. import checkpoints
from .weight_samples import outline_tensor

MAX_BUFFERS = 16


class _Step(threading.local):
    """What one thread has done since its last step."""

    def __init__(self) -> None:
        self.outlines: dict[int, object] = {}
        """The outline of each buffer's content, by the size of the buffer."""
        self.candidates: list[_Candidate] = []


class _Candidate:
    """A file that may get the content of a buffer."""

    def __init__(self, path: str, step: _Step, known: set[str]) -> None:
        self._path = path
        self._outlines = step.outlines
        self._known = known
        self._is_open = self._is_settled = False

    @guarded
    def begin(self, size_bytes: int) -> bool:
        """Open the save if a buffer has this size, and return whether one has."""
        if self._is_settled or size_bytes not in self._outlines:
            return False
        if not self._is_open:
            self._is_open = True
            checkpoints.begin_save(self._path, names_directory=False, content=self._outlines[size_bytes])
        return True

    @guarded
    def settle(self) -> None:
        """Finish the save if the file has the size of a buffer. Otherwise it has failed, or was none."""
        size_bytes = -1
        with suppress(OSError):
            size_bytes = Path(self._path).stat().st_size
        if self.begin(size_bytes):
            self._known.add(self._path)
            checkpoints.finish_save(self._path, Scope.FILES)
        elif self._is_open and not self._is_settled:
            checkpoints.reports.note_failure(self._path)
        self._is_settled = True


class _ReportingFile:
    """The part that the classes of such files have in common."""

    candidate: _Candidate

    def write(self: Any, data: Any) -> int:
        is_save = self.candidate.begin(memoryview(data).nbytes)
        count: int = super().write(data)  # type: ignore[misc]
        if is_save:  # The script may not close the file for a long time.
            self.flush()
            self.candidate.settle()
        return count

    def close(self) -> None:
        super().close()  # type: ignore[misc]
        self.candidate.settle()


_REPORTING_CLASSES = {
    kind: type(kind.__name__, (_ReportingFile, kind), {}) for kind in (io.BufferedWriter, io.BufferedRandom)
}


class BufferedSaves:
    """The buffers of this process that hold its training state, and the files that they go to."""

    def __init__(self) -> None:
        self._open: Callable[..., Any] | None = None
        self.reset()

    def reset(self) -> None:
        self._step = _Step()
        self._known: set[str] = set()
        """The files that have got a buffer before."""

    @guarded
    def note_buffer(self, buffer: io.BytesIO, content: object) -> None:
        """Expect the files of a buffer that `torch.save` has filled, if a plain loop has put its state into it."""
        # Pickling a tensor calls `torch.save` for its storage, which must stay cheap.
        is_container = isinstance(content, (Mapping, list, tuple, sys.modules["torch"].nn.Module))
        is_own_save = not checkpoints.stages.is_running and not checkpoints.nesting.is_within_save
        if not is_container or not is_own_save or not checkpoints.verification.state.is_training_state(content):
            return
        step = self._step
        if not step.outlines:  # The script may have opened its file first.
            step.candidates += [_Candidate(path, step, self._known) for path in _list_empty_open_files()]
        step.outlines.pop(buffer.tell(), None)
        step.outlines[buffer.tell()] = _outline(content)
        for size_bytes in list(step.outlines)[:-MAX_BUFFERS]:
            del step.outlines[size_bytes]
        if builtins.open is not self._open:
            self._open = partial(self._open_file, builtins.open)  # Like `open`, it is no method.
            builtins.open = io.open = self._open

    def end_step(self) -> None:
        """Forget this thread's buffers, and conclude the step's save. Call this before each step of an optimizer."""
        step = self._step
        if step.outlines:
            for candidate in step.candidates:
                candidate.settle()
            step.outlines = {}
            step.candidates = []
        checkpoints.reports.begin_update()

    def _open_file(self, original: Callable[..., Any], /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if not self._step.outlines or "b" not in mode or not ("w" in mode or "x" in mode):
            return original(file, mode, *args, **kwargs)
        candidate = self._prepare_overwrite(file)
        opened = original(file, mode, *args, **kwargs)
        path = _find_path(opened.fileno()) if type(opened) in _REPORTING_CLASSES else None
        if path is None:
            return opened
        reporting = _REPORTING_CLASSES[type(opened)](opened.detach())
        reporting.candidate = candidate or self._add_candidate(path)
        return reporting

    def _add_candidate(self, path: str) -> _Candidate:
        self._step.candidates.append(_Candidate(path, self._step, self._known))
        return self._step.candidates[-1]

    @guarded
    def _prepare_overwrite(self, file: object) -> _Candidate | None:
        """Have the last save secured, and open the next one if it has the same file. `open` empties that at once."""
        checkpoints.reports.wait_for_previous_save()
        path = resolve(file) if isinstance(file, (str, os.PathLike)) else None
        if path is None or (path not in self._known and path != os.environ.get(RESUME_ENV)):
            return None
        candidate = self._add_candidate(path)
        candidate.begin(list(self._step.outlines)[-1])
        return candidate


def _outline(content: object, depth: int = 0) -> object:
    """Return a copy with the same keys, shapes and samples. The content itself would hold its memory too long."""
    torch: Any = sys.modules["torch"]
    if isinstance(content, torch.nn.Module):
        content = dict(content.named_parameters())
    if isinstance(content, torch.Tensor):
        return outline_tensor(content)
    if isinstance(content, Mapping) and depth < 8:
        return {key: _outline(item, depth + 1) for key, item in content.items()}
    if isinstance(content, (list, tuple)) and depth < 8:
        return [_outline(item, depth + 1) for item in content]
    return None


def _find_path(descriptor: int) -> str | None:
    """Return the resolved path of an open file, if that is a regular one and still empty."""
    with suppress(OSError):
        status = os.fstat(descriptor)
        if stat.S_ISREG(status.st_mode) and status.st_nlink and not status.st_size:
            return str(Path(f"/proc/self/fd/{descriptor}").readlink())
    return None


def _list_empty_open_files() -> list[str]:
    return list(filter(None, (_find_path(int(link.name)) for link in Path("/proc/self/fd").glob("*"))))


buffered_saves = BufferedSaves()
after_fork(buffered_saves.reset)
