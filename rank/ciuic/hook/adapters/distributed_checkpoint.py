"""The adapter for `torch.distributed.checkpoint` (DCP), and for torchtitan, whose training loop saves with it.

Files
-----
Each rank writes `__<rank>_<n>.distcp`. The coordinator then writes `.metadata`, which gives the file, offset and length
of every shard. Values that several ranks hold are stored once, so a rank also reads small parts of other ranks' files.
A pod therefore downloads only its own files, and the reader fetches the other byte ranges when it knows its load plan.

A periodic automatic save has `__<rank>.metadata` instead, and each rank reads only its own files. See
`requested_saves/rank_local.py`.

torchtitan
----------
The loop calls `load` of its checkpoint manager once and `save` after every step. These two calls delimit the stage and
give the steps, also in versions whose `Trainer` is defined in the main module, where it cannot be wrapped. A step's
boundary follows `save`. torchtitan saves no random state, so a requested or automatic save has one more file for each
rank.
"""

from __future__ import annotations

import copy
import inspect
import os
import re
import sys
from collections import ChainMap
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from ciuic.ipc.checkpoint_directory import Scope
from ciuic.protocol.phases import Phase

from ..checkpoints import checkpoints
from ..heartbeats import heartbeats
from ..patching import after_call, before_call, find_distributed, get_argument, guarded, log, passing_errors, wrap
from ..requested_saves.file_pool import pooled_writer
from ..requested_saves.rank_local import is_fully_sharded, rank_local_saves, require_whole_shards
from ..requested_saves.save_hooks import list_state_hooks
from ..requested_saves.save_requests import Saver, save_requests
from . import pytorch, remote_files, saving
from .adapter import BuiltInAdapter
from .pipeline_metrics import pipeline_metrics

NAME = "torch.distributed.checkpoint"
TORCHTITAN = "torchtitan"
_NO_SAVES = (
    "torchtitan saves no checkpoints, because checkpointing is disabled or load_only is set."
    " A restart loses all steps.",
    "Enable checkpointing in the torchtitan configuration, without load_only.",
)

_asynchronous_saves: set[str] = set()
"""The directories that `async_save` is writing. Its thread makes a synchronous save, which is not a second one."""


# --- Saves ---


def _attach_saver(module: Any) -> None:
    # `save` and `save_state_dict` both end in the private function, which torch 2.1 lacks.
    name = "_save_state_dict" if hasattr(module, "_save_state_dict") else "save_state_dict"
    if checkpoints.findings.require(NAME, module, name):
        wrap(module, name, _save)
    wrap(module, "async_save", _save_asynchronously)


def _get_local_path(location: object) -> str | None:
    """Return a location as a path, or None if it is a URL or not a path at all."""
    if isinstance(location, (str, os.PathLike)) and ":/" not in str(location):
        return os.fspath(location)
    return None


def _save(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    writer = get_argument(args, kwargs, 1, "storage_writer")
    path = _get_local_path(getattr(writer, "path", None))
    if pooled_writer.is_pooled(path):
        with saving.replacing(writer, sync_files=False):  # An automatic save does not outlive its node anyway.
            if _may_save_rank_locally(original, args, kwargs):
                return _save_rank_locally(original, kwargs)
            return original(*args, **kwargs)
    if path is None or os.path.normpath(path) in _asynchronous_saves:
        with checkpoints.nesting.hiding_saves():  # Each shard is written with `torch.save`.
            return original(*args, **kwargs)
    with checkpoints.saving(path, Scope.FILES):
        return original(*args, **kwargs)


@passing_errors()
def _may_save_rank_locally(original: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Decide together with the other ranks, because the stages of a pipeline hold different tensors."""
    distributed = find_distributed()
    if not rank_local_saves.is_allowed or distributed is None or distributed.get_world_size() == 1:
        return False
    is_for_all_ranks = not args and kwargs.get("process_group") is None and not kwargs.get("no_dist")
    if not is_for_all_ranks or "use_collectives" not in inspect.signature(original).parameters:
        return False
    votes = [None] * distributed.get_world_size()
    distributed.all_gather_object(votes, guarded(is_fully_sharded)(kwargs["state_dict"], len(votes)))
    return all(votes)


@passing_errors()
def _save_rank_locally(original: Callable[..., Any], kwargs: dict[str, Any]) -> Any:
    """Save without the common plan. Like an ordinary save, this raises the error of any rank in all of them."""
    group_class = sys.modules[f"{NAME}.utils"]._DistWrapper
    results = []
    rank_local_saves.was_used = True
    # A rank that fails would not reach DCP's barrier, and a slow one would take the first rank's files for an older
    # save.
    without_barrier = saving.replacing(group_class, barrier=saving.do_nothing)
    with without_barrier, saving.replacing(kwargs["storage_writer"], _metadata_exists=lambda: False):
        group = group_class(group=None, use_dist=True, coordinator_rank=0)
        group.all_gather("write", lambda: results.append(original(**{**kwargs, "use_collectives": False})))
    return results[0]


def _save_asynchronously(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    path = _get_local_path(kwargs.get("checkpoint_id") or getattr(kwargs.get("storage_writer"), "path", None))
    if path is None:
        return original(*args, **kwargs)
    key = os.path.normpath(path)
    _asynchronous_saves.add(key)
    checkpoints.begin_save(path)
    try:
        response = original(*args, **kwargs)
    except BaseException:
        _asynchronous_saves.discard(key)
        raise
    future = getattr(response, "upload_completion", response)
    _finish_when_done(future, path, Scope.FILES)
    guarded(lambda: future.add_done_callback(lambda _: _asynchronous_saves.discard(key)))()
    return response


@guarded
def _finish_when_done(future: Any, path: str, scope: Scope, step: int | None = None) -> None:
    def finish(_future: object) -> None:
        if not future.cancelled() and future.exception() is None:
            checkpoints.finish_save(path, scope, step=step)

    future.add_done_callback(guarded(finish))


# --- Loads ---


def _attach_loader(module: Any) -> None:
    wrap(module, "_load_state_dict" if hasattr(module, "_load_state_dict") else "load_state_dict", _load_state_dict)


def _load_state_dict(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with checkpoints.loads.reading(getattr(get_argument(args, kwargs, 1, "storage_reader"), "path", None)):
        return original(*args, **kwargs)


def _attach_reader(module: Any) -> None:
    wrap(getattr(module, "FileSystem", None), "create_stream", _open_stream)
    if checkpoints.findings.require(NAME, module.FileSystemReader, "read_data"):
        wrap(module.FileSystemReader, "read_data", _read_data)
    wrap(module.FileSystemReader, "read_metadata", _read_metadata)


def _is_rank_local(reader: Any) -> bool:
    """Return whether a reader's directory belongs to the restored automatic save, and has no common metadata."""
    directory = _get_local_path(getattr(reader, "path", None))
    if directory is None or find_distributed() is None or not checkpoints.restored.is_in_automatic_save(directory):
        return False
    own = Path(directory, f"__{find_distributed().get_rank()}.metadata").resolve()
    return own.exists() or str(own) in checkpoints.restored.remote_files


def _read_metadata(original: Callable[..., Any], reader: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Read the rank's own metadata at once. DCP would first log a traceback, and its optimizer loader would fail."""
    if _is_rank_local(reader):
        kwargs.setdefault("rank", find_distributed().get_rank())
    return original(reader, *args, **kwargs)


def _read_data(original: Callable[..., Any], reader: Any, /, *args: Any, **kwargs: Any) -> Any:
    directory = _get_local_path(getattr(reader, "path", None))
    if directory is None or not hasattr(reader, "storage_data"):
        return original(reader, *args, **kwargs)
    locations = reader.storage_data
    plan = get_argument(args, kwargs, 0, "plan")
    if _is_rank_local(reader):
        require_whole_shards(get_argument(args, kwargs, 1, "planner").state_dict, plan)
    try:
        redirected = _fetch_plan(Path(directory).absolute(), locations, plan)
    except (AttributeError, LookupError, TypeError) as error:
        log(f"cannot interpret the load plan of {NAME} ({error!r}), so missing files are downloaded completely")
        redirected = {}
    if redirected:
        # The entries belong to the checkpoint's metadata, which Megatron reuses for its next save, and ms-swift
        # calls one reader from several threads. Neither may be changed.
        reader = copy.copy(reader)
        reader.storage_data = ChainMap(redirected, locations)
    result = original(reader, *args, **kwargs)
    checkpoints.report_load(directory)
    return result


def _fetch_plan(directory: Path, locations: Any, plan: Any) -> dict[Any, Any]:
    """Fetch the items of a plan that are only in the store, and return their new locations by storage index."""
    needed = {item.storage_index: locations[item.storage_index] for item in plan.items}
    ranges: dict[str, list[tuple[int, int]]] = {}
    for location in needed.values():
        ranges.setdefault(location.relative_path, []).append((location.offset, location.length))
    fetched = checkpoints.restored.fetch_ranges({str(directory / name): spans for name, spans in ranges.items()})
    if not fetched:
        return {}
    redirected = {}
    for index, location in needed.items():
        if local_file := fetched.get(str(directory / location.relative_path)):
            redirected[index] = copy.copy(location)
            redirected[index].relative_path = local_file  # An absolute path replaces the directory it is joined to.
    return redirected


def _open_stream(original: Callable[..., Any], file_system: Any, path: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Pool a file of an automatic save, or download a whole file for a reader whose plan was not observed."""
    mode = get_argument(args, kwargs, 0, "mode", "")
    if mode == "wb" and pooled_writer.is_pooled(path):
        return pooled_writer.open(path)
    if "r" in mode:
        path = remote_files.fetch_file(path)
    return original(file_system, path, *args, **kwargs)


# --- torchtitan ---


class TorchtitanLoop:
    """Follows the training loop through its checkpoint manager and its metrics."""

    def __init__(self) -> None:
        self._step: int | None = None
        """The number of completed steps, or None while no loop runs."""
        self._is_offered = False
        self._saved_step: int | None = None

    def load(self, original: Callable[..., Any], manager: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Wrap the manager's `load`, which begins the stage. After a restart, it loads the restored checkpoint."""
        folder = _get_local_path(getattr(manager, "folder", None))
        reports_saves = all(
            checkpoints.findings.require(TORCHTITAN, type(manager), name)
            for name in ("_should_save", "_create_checkpoint_id")
        )
        restored = checkpoints.begin_stage(TORCHTITAN, folder, reports_saves=reports_saves)
        _check_manager(manager)
        number = re.fullmatch(r"step-(\d+)", Path(restored or "").name)
        if restored is None or number is None:
            result = original(manager, *args, **kwargs)
        else:
            # `load_step` selects the checkpoint of the first start, and the folder may be named after the time.
            configured = manager.folder
            manager.folder = str(Path(restored).parent)
            try:
                with checkpoints.loading():
                    result = original(manager, step=int(number[1]))
            finally:
                manager.folder = configured
            if (file := _get_random_state_file(Path(restored))).exists():
                saving.restore_random_state(sys.modules["torch"].load(file, weights_only=True))
        guarded(self._begin_after_load)(manager, has_loaded=result)
        guarded(lambda: heartbeats.report_total_steps(_get_total_steps(manager)))()
        guarded(self._offer)(manager, reports_saves and folder is not None)
        return result

    def _begin_after_load(self, manager: Any, has_loaded: object) -> None:
        self.begin(manager.states["train_state"].state_dict()["step"] if has_loaded else 0)

    def _offer(self, manager: Any, reports_saves: bool) -> None:
        if _never_saves(manager):
            save_requests.decline(*_NO_SAVES)
        elif not reports_saves or not hasattr(manager, "_flattened_model_states_sd"):
            save_requests.decline(
                "torchtitan saves to a remote folder or in an unknown way.",
                "Use a local folder and the default checkpoint manager.",
            )
        elif excluded := getattr(manager, "exclude_from_loading", None):
            save_requests.decline(
                f"torchtitan does not restore {', '.join(excluded)}, because of exclude_from_loading.",
                "Remove exclude_from_loading.",
            )
        else:
            saver = Saver(
                TORCHTITAN,
                save=partial(self._save_on_request, manager),
                save_automatically=partial(self._save_automatically, manager),
                estimate_bytes=partial(_estimate_bytes, manager),
                wait_for_saves=partial(self._wait_for_saves, manager),
                list_hooks=partial(_list_hooks, manager),
                allows_rank_local=True,
            )
            save_requests.offer(saver)
            self._is_offered = True

    def _save_on_request(self, manager: Any) -> None:
        _write_random_state(Path(manager._create_checkpoint_id(self._step)))
        with saving.replacing(manager, _should_save=lambda *_: True), saving.replacing(self, _is_offered=False):
            manager.save(self._step)
        self._wait_for_saves(manager)

    def _wait_for_saves(self, manager: Any) -> None:
        if (future := getattr(manager, "save_future", None)) is not None and self._saved_step is not None:
            future.result()
            # The future's callback may come later.
            checkpoints.finish_save(manager._create_checkpoint_id(self._saved_step), Scope.JOB, step=self._saved_step)

    def _save_automatically(self, manager: Any, directory: Path) -> Path:
        path = directory / f"step-{self._step}"
        with saving.preserving_random_state(), saving.deferring_errors(), sys.modules["torch"].no_grad():
            _write_random_state(path)
            sys.modules[NAME].save(manager._flattened_model_states_sd(), checkpoint_id=str(path))
        return path

    def save(self, original: Callable[..., Any], manager: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Wrap the manager's `save`, which the loop calls after every step.

        Only some of these calls write a checkpoint.
        """
        step = get_argument(args, kwargs, 0, "curr_step")
        is_last = bool(get_argument(args, kwargs, 1, "last_step"))
        if not isinstance(step, int):
            return original(manager, *args, **kwargs)
        self.complete_step(step)
        path = _find_checkpoint_path(manager, step, is_last)
        if path is not None:
            checkpoints.begin_save(path)
        with checkpoints.nesting.hiding_saves():
            result = original(manager, *args, **kwargs)
        if path is not None:
            if future := getattr(manager, "save_future", None):
                _finish_when_done(future, path, Scope.JOB, step)
            else:
                checkpoints.finish_save(path, Scope.JOB, step=step)
            self._saved_step = step
        if is_last:
            self.end()
        elif self._is_offered:
            save_requests.reach_boundary(step)
        return result

    def begin(self, step: int) -> None:
        self._step = int(step)
        heartbeats.begin_training(self, self._step)

    def complete_step(self, step: int) -> None:
        if self._step is not None and step != self._step:
            self._step = step
            pipeline_metrics.complete_step(step)

    def log(self, _processor: Any, step: int, global_avg_loss: float, *args: Any, **kwargs: Any) -> None:
        self.complete_step(step)
        # Pipeline stages other than the last log a negative placeholder.
        loss = None if global_avg_loss < 0 else global_avg_loss
        pipeline_metrics.report_loss(step, loss, gradient_norm=get_argument(args, kwargs, 1, "grad_norm"))

    def end(self) -> None:
        if self._step is not None:
            self._step = None
            self._saved_step = None
            self._is_offered = False
            save_requests.withdraw()
            pipeline_metrics.collect_loss()
            checkpoints.end_stage()
            heartbeats.end_training()


_loop = TorchtitanLoop()


def _get_random_state_file(checkpoint: Path) -> Path:
    return checkpoint / f"random-state-{sys.modules['torch.distributed'].get_rank()}.pt"


def _write_random_state(checkpoint: Path) -> None:
    os.makedirs(checkpoint, exist_ok=True)  # noqa: PTH103 - `deferring_errors` covers this function
    with checkpoints.nesting.hiding_saves():
        sys.modules["torch"].save(saving.capture_random_state(), _get_random_state_file(checkpoint))


def _list_hooks(manager: Any) -> Iterator[object]:
    return list_state_hooks(*manager.states.values(), *getattr(manager.states["model"], "model", ()))


def _estimate_bytes(manager: Any) -> int:
    # Each weight has two moments, and may have a moving average.
    copies = 4 if "ema" in manager.states else 3
    return saving.SMALL_FILES_BYTES + copies * saving.count_tensor_bytes(manager.states["model"].state_dict())


def _find_checkpoint_path(manager: Any, step: int, is_last: bool) -> str | None:
    """Return the directory to which this step is saved, or None if no checkpoint that can be resumed is saved."""
    if is_last and getattr(manager, "last_save_model_only", False):
        return None  # This is the exported model. It looks like a checkpoint, but loading it as one fails.
    with suppress(AttributeError, TypeError):
        if manager._should_save(step, is_last):
            return _get_local_path(manager._create_checkpoint_id(step))
    return None


def _never_saves(manager: Any) -> bool:
    return not getattr(manager, "enable", True) or getattr(manager, "load_only", False)


def _get_total_steps(manager: Any) -> int:
    owner = getattr(manager, "states", {}).get("train_state")
    config = getattr(owner, "config", None) or getattr(owner, "job_config", None)
    return int(getattr(getattr(config, "training", None), "steps", 0))


@guarded
def _check_manager(manager: Any) -> None:
    if _never_saves(manager):
        checkpoints.warn(*_NO_SAVES)
    elif getattr(manager, "last_save_model_only", False) and 0 < _get_total_steps(manager) <= manager.interval:
        checkpoints.warn(
            f"torchtitan saves only the final model, because the checkpoint interval of {manager.interval} steps is not"
            " shorter than the run and last_save_model_only is set. A restart begins again at the first step.",
            "Set a shorter checkpoint interval.",
        )
    if excluded := getattr(manager, "exclude_from_loading", None):
        checkpoints.warn(
            f"torchtitan does not restore {', '.join(excluded)} after a restart, because of exclude_from_loading.",
            "Remove exclude_from_loading. To begin from another run's weights, set initial_load_path instead.",
            affects_resume=True,
        )


def _attach_manager(module: Any) -> None:
    manager = getattr(module, "BaseCheckpointManager", None) or module.CheckpointManager
    if all(checkpoints.findings.require(TORCHTITAN, manager, name) for name in ("load", "save")):
        wrap(manager, "load", _loop.load)
        wrap(manager, "save", _loop.save)
    _attach_save_phases(module)


def _attach_save_phases(module: Any) -> None:
    for method in ("dcp_save", "_wait_for_saving"):
        heartbeats.report_as_phase(getattr(module, "CheckpointManager", object), method, Phase.CHECKPOINT)


def _attach_metrics(module: Any) -> None:
    before_call(module.MetricsProcessor, "log", _loop.log)


def _attach_engine(module: Any) -> None:
    """Follow a loop that has no checkpoint manager."""

    def begin(engine: Any) -> None:
        if not hasattr(engine, "checkpointer"):
            checkpoints.warn(*_NO_SAVES)
            save_requests.decline(*_NO_SAVES)
            _loop.begin(engine.num_completed_steps)

    before_call(module.TrainingEngine, "load_checkpoint", begin)
    before_call(
        module.TrainingEngine, "save_checkpoint", lambda engine, **_: _loop.complete_step(engine.num_completed_steps)
    )


def _attach_trainer(module: Any) -> None:
    after_call(module.Trainer, "train", lambda *_, **__: _loop.end())  # The data may have ended before the last step.


ADAPTER = BuiltInAdapter(
    NAME,
    {
        f"{NAME}.state_dict_saver": _attach_saver,
        f"{NAME}.state_dict_loader": _attach_loader,
        f"{NAME}.filesystem": _attach_reader,
    },
    pytorch.OLDEST_VERSIONS,
    ranged_files=r"(^|/)__\d+(_\d+\.distcp|\.metadata)$",
)
TORCHTITAN_ADAPTER = BuiltInAdapter(
    TORCHTITAN,
    {
        "torchtitan.components.checkpointer.base": _attach_manager,
        "torchtitan.components.checkpoint": _attach_manager,
        "torchtitan.components.checkpointer.dcp": _attach_save_phases,
        "torchtitan.observability.metrics": _attach_metrics,
        "torchtitan.components.metrics": _attach_metrics,
        "torchtitan.training_engine": _attach_engine,
        "torchtitan.trainer": _attach_trainer,
    },
    {"torchtitan": "0.1"},
    private_files=r"(^|/)step-\d+/random-state-\d+\.pt$",
    trusted_packages=("torchtitan",),
)
