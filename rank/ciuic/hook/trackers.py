"""Makes a restarted script continue its run in Weights & Biases, MLflow or SwanLab. See docs/design/scripts.md.

Lifecycle
---------
1. The operator gives each training run an ID, which the ranks receive in CIUIC_RUN_ID.
2. When the script creates a tracker run, a wrapper derives that run's ID from it, the rank, the project and the run's
   name.
3. Weights & Biases and SwanLab accept this ID. An MLflow server chooses its own, so there the ID is a tag that we
   search for.

Invariants
----------
- A script that chooses an ID or forbids resuming is left alone.
- Two tracker runs of one attempt never get the same ID. If nothing tells them apart, only the first one is continued.
- A continued run accepts what a new one would. Both libraries raise an error when a recorded setting gets another
  value, such as the checkpoint to resume from, and that would fail every restart.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from ciuic.ipc.attempt_directory import ATTEMPT_DIR
from ciuic.ipc.rank_env import RUN_ID

from .patching import after_import, get_argument, guarded, log, replace_argument, wrap

MLFLOW_TAG = "ciuic.run_id"
_VARYING_TEXT = re.compile(r"\d+(?:[-_:./T ]\d+)+|[0-9a-f]{4,}")
"""Dates, times and random digits, which differ in the name of a run at each start."""
_RESUMING_MODES = ("", "allow", "auto", "true")


def install(*, has_stable_rank: bool = True) -> None:
    """Wrap each library when the script imports it.

    Pass `has_stable_rank=False` if the process may move between pods.
    """
    ids = _RunIds(has_stable_rank)
    after_import("wandb", _WeightsAndBiases(ids).attach)
    after_import("swanlab", _SwanLab(ids).attach)
    after_import("mlflow.tracking.client", _Mlflow(ids).attach)


class _RunIds:
    def __init__(self, has_stable_rank: bool) -> None:
        self._has_stable_rank = has_stable_rank

    def reserve(self, library: str, project: object, name: object) -> str | None:
        """Return the ID of a tracker run, or None if there is no training run or this attempt has used the ID
        before."""
        if not os.environ.get(RUN_ID):
            return None
        position = [os.environ.get(variable, "0") for variable in ("NODE_RANK", "RANK") if self._has_stable_rank]
        labels = [_VARYING_TEXT.sub("", str(label or "")) for label in (project, name)]
        identity = "\0".join([os.environ[RUN_ID], library, *position, *labels])
        run_id = hashlib.sha256(identity.encode(errors="replace")).hexdigest()[:16]
        if ATTEMPT_DIR in os.environ:  # A shell script may start several programs.
            try:
                Path(os.environ[ATTEMPT_DIR], f"tracker-{run_id}").touch(exist_ok=False)
            except OSError:
                return None
        return run_id


class _InitFunction:
    """A library whose `init` function accepts `id` and `resume`."""

    library: str
    exclusive_settings: tuple[str, ...]
    """A script that uses one of these settings, as an argument or a variable, selects the run itself."""

    def __init__(self, ids: _RunIds) -> None:
        self._ids = ids

    def attach(self, module: Any) -> None:
        wrap(module, "init", self.start_run)

    def start_run(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if len(args) <= 1:  # The order of further positional arguments differs between versions.
            self._add_id(kwargs)
        return original(*args, **kwargs)

    @guarded
    def _add_id(self, arguments: dict[str, Any]) -> None:
        if any(self._read_setting(arguments, name) for name in self.exclusive_settings):
            return
        resume = self._read_setting(arguments, "resume")
        if resume is not None and str(resume).lower() not in _RESUMING_MODES:
            return
        name = arguments.get("name") or arguments.get("experiment_name")
        if run_id := self._ids.reserve(self.library, arguments.get("project"), name):
            arguments.update(id=run_id, resume="allow")

    def _read_setting(self, arguments: Mapping[str, Any], name: str) -> object:
        settings = arguments.get("settings")
        in_settings = settings.get(name) if isinstance(settings, dict) else getattr(settings, name, None)
        for value in (arguments.get(name), in_settings):
            if value is not None:
                return value
        return os.environ.get(f"{self.library}_{name}".upper())


class _SwanLab(_InitFunction):
    library = "swanlab"
    exclusive_settings = ("id", "run_id")

    def _read_setting(self, arguments: Mapping[str, Any], name: str) -> object:
        if name == "run_id" and (run_id := getattr(getattr(arguments.get("settings"), "run", None), "id", None)):
            return run_id
        return super()._read_setting(arguments, name)


class _WeightsAndBiases(_InitFunction):
    library = "wandb"
    exclusive_settings = ("id", "run_id", "fork_from", "resume_from", "sweep_id", "launch")
    _has_resumed = False

    def attach(self, module: Any) -> None:
        super().attach(module)
        wrap(getattr(module, "Config", None), "_sanitize", self._check_setting)

    def start_run(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        run = super().start_run(original, *args, **kwargs)
        self._has_resumed = getattr(run, "resumed", False) is True
        return run

    def _check_setting(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._has_resumed:
            args, kwargs = replace_argument(args, kwargs, 3, "allow_val_change", True)
        return original(*args, **kwargs)


class _Mlflow:
    """Wraps the client, through which `mlflow.start_run` and the loggers of frameworks create their runs."""

    def __init__(self, ids: _RunIds) -> None:
        self._ids = ids
        self._parameters: dict[str, Mapping[str, str]] = {}
        """The parameters that earlier attempts have logged, by the server's ID of the run."""

    def attach(self, module: Any) -> None:
        wrap(module.MlflowClient, "create_run", self._create_run)
        wrap(module.MlflowClient, "log_param", self._log_parameter)
        wrap(module.MlflowClient, "log_batch", self._log_batch)

    def _create_run(self, original: Callable[..., Any], client: Any, /, *args: Any, **kwargs: Any) -> Any:
        experiment = get_argument(args, kwargs, 0, "experiment_id")
        tags = get_argument(args, kwargs, 2, "tags") or {}
        name = get_argument(args, kwargs, 3, "run_name") or tags.get("mlflow.runName")
        run_id = None if "mlflow.parentRunId" in tags else self._ids.reserve("mlflow", experiment, name)
        if run_id is None:
            return original(client, *args, **kwargs)
        try:
            for run in client.search_runs([experiment], f"tags.`{MLFLOW_TAG}` = '{run_id}'", max_results=1):
                client.update_run(run.info.run_id, status="RUNNING")
                self._parameters[run.info.run_id] = run.data.params
                return client.get_run(run.info.run_id)
        except Exception as error:  # noqa: BLE001 - a second run is better than a failed script
            log(f"cannot look for the MLflow run of an earlier attempt, so a new run starts: {error!r}")
        args, kwargs = replace_argument(args, kwargs, 2, "tags", {**tags, MLFLOW_TAG: run_id})
        return original(client, *args, **kwargs)

    def _log_parameter(self, original: Callable[..., Any], client: Any, /, *args: Any, **kwargs: Any) -> Any:
        run, key, value = (get_argument(args, kwargs, *entry) for entry in enumerate(("run_id", "key", "value")))
        if not self._is_changed(run, key, value):
            return original(client, *args, **kwargs)
        args, kwargs = replace_argument(args, kwargs, 2, "value", self._parameters[run][key])
        result = original(client, *args, **kwargs)  # An asynchronous call returns a handle instead of the value.
        return value if isinstance(result, str) else result

    def _log_batch(self, original: Callable[..., Any], client: Any, /, *args: Any, **kwargs: Any) -> Any:
        run = get_argument(args, kwargs, 0, "run_id")
        parameters = get_argument(args, kwargs, 2, "params")
        if parameters:
            accepted = [each for each in parameters if not self._is_changed(run, each.key, each.value)]
            args, kwargs = replace_argument(args, kwargs, 2, "params", accepted)
        return original(client, *args, **kwargs)

    def _is_changed(self, run: str, key: str, value: object) -> bool:
        """Return whether an earlier attempt has logged another value for a parameter, and tell the user if so."""
        is_changed = self._parameters.get(run, {}).get(key, str(value)) != str(value)
        if is_changed:
            log(f"MLflow cannot change a parameter, so {key} keeps its value from an earlier attempt")
        return is_changed
