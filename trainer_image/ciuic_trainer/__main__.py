"""The entry point of one training rank. The agent normally starts it, but it also runs standalone:

    torchrun --nproc-per-node 2 -m ciuic_trainer training.json

training.json contains a `spec.training`. A standalone run has no progress monitoring and writes no checkpoints.
On SIGTERM, all ranks finish the current step, write a final checkpoint and exit; see `stop_request.py`.

Exit codes:
    0   All steps completed.
    75  Stopped by SIGTERM.
    76  Another rank's checkpoint shard is damaged.
    78  Only a change of the spec or of the inputs can help.
    1   Any other error, with a message or traceback on stderr.
"""

import atexit
import gc
import importlib
import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import pydantic

from ciuic.hook import errors
from ciuic.hook.forks import forking
from ciuic.ipc import fault_injection, flight_recorder, fork_points, progress, rank_env
from ciuic.ipc.messages import FATAL_ERROR_PREFIX, RollbackRequested, Sender
from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic.system import ptrace
from ciuic_api.names import localize_commands
from ciuic_api.spec.elastic import find_partition_error
from ciuic_api.training.deepspeed_conflicts import find_deepspeed_error
from ciuic_api.training.environment import LIBRARY_VARIABLES
from ciuic_api.training.spec import LENGTH_REQUIRED, Training
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE, PEER_FAILED_EXIT_CODE
from ciuic_store.backends.base import ObjectNotFoundError, StoreError
from ciuic_trainer import library_notices, stop_request
from ciuic_trainer.errors import (
    ConfigurationError,
    DivergedError,
    MissingInputError,
    PeerDamagedError,
    ResourceError,
    TrainerError,
)

FAILED_EXIT_CODE = 1


def main(arguments: Sequence[str], environ: Mapping[str, str]) -> int:
    stop_request.install()  # This must precede the slow imports.
    ptrace.allow_tracing()
    flight_recorder.start_dump_server(environ)
    fault_injection.install_handler(environ)
    is_resumed = is_local = False
    with tempfile.TemporaryDirectory(prefix="ciuic-rank-") as scratch:
        try:
            env = read_rank_env(environ, Path(scratch))
            is_resumed = env.restore is not None
            is_local = env.is_local
            if not is_resumed:
                stop_request.exit_until_deferred()
            training = read_training(env, arguments)
            from .trainer import train

            try:
                is_complete = train(env, training, stop_request.is_requested)
            except DivergedError as error:
                Sender(env.messages_socket).send(RollbackRequested(env.rank, error.rollback))
                raise
            return 0 if is_complete else STOPPED_EXIT_CODE
        except TrainerError as error:
            message = localize_commands(str(error)) if is_local else str(error)
            print(FATAL_ERROR_PREFIX.format(rank=environ.get("RANK", "?")) + message, file=sys.stderr, flush=True)
            return choose_exit_code(error, is_resumed=is_resumed)


def choose_exit_code(error: TrainerError, *, is_resumed: bool) -> int:
    """Return the exit code for an error.

    The one that fails the job at once requires that no cause of it can go away.
    """
    if isinstance(error, PeerDamagedError):
        return PEER_FAILED_EXIT_CODE
    if not isinstance(error, ConfigurationError):
        return FAILED_EXIT_CODE
    for cause in errors.list_chain(error):
        if isinstance(cause, (MissingInputError, FileNotFoundError, NotADirectoryError, ObjectNotFoundError)):
            return FAILED_EXIT_CODE if is_resumed else CONFIGURATION_EXIT_CODE
        if isinstance(cause, (ResourceError, StoreError)) or errors.is_external(cause):
            return FAILED_EXIT_CODE
    return CONFIGURATION_EXIT_CODE


def read_rank_env(environ: Mapping[str, str], scratch: Path) -> RankEnv:
    """Return what the agent has set, or else the environment of a standalone run. Raises ConfigurationError."""
    if rank_env.RANK_ENV in environ:
        return RankEnv.from_environ(environ)
    progress.create(scratch / "progress")
    try:
        return RankEnv(
            rank=int(environ["RANK"]),
            world_size=int(environ["WORLD_SIZE"]),
            local_rank=int(environ["LOCAL_RANK"]),
            local_world_size=int(environ["LOCAL_WORLD_SIZE"]),
            node_rank=int(environ.get("GROUP_RANK", 0)),
            master_addr=environ["MASTER_ADDR"],
            master_port=int(environ["MASTER_PORT"]),
            attempt=1,
            progress_file=scratch / "progress",
            messages_socket=scratch / "messages",
            memory_tier_dir=scratch / "memory",
            accelerator=environ.get(rank_env.ACCELERATOR, "cpu"),
        )
    except KeyError as error:
        raise ConfigurationError(f"the variable {error} is not set; start the trainer with torchrun") from None


def read_training(env: RankEnv, arguments: Sequence[str]) -> Training:
    """Load and check `spec.training` as the user wrote it. Raises ConfigurationError."""
    path = Path(arguments[0]) if arguments else env.training_file
    if path is None:
        raise ConfigurationError("no configuration was given; pass the path of a JSON file that contains spec.training")
    try:
        training = Training.model_validate_json(path.read_bytes())
    except (OSError, pydantic.ValidationError) as error:
        raise ConfigurationError(f"{path}: {error}") from error
    if not training.has_one_length():
        raise ConfigurationError(f"{path}: {LENGTH_REQUIRED}")
    if problems := find_deepspeed_error(training, env.full_world_size):
        raise ConfigurationError(f"training.deepspeed: {problems}")
    if env.elastic_world_sizes is not None and (problem := find_partition_error(training, env.local_world_size)):
        raise ConfigurationError(problem)
    return training


def stand_by(directory: Path, modules: Sequence[str]) -> None:
    """Do all imports, including those of `modules`, and stay at this fork point.

    Returns in each rank of each attempt.
    """
    gc.disable()  # Imports create little garbage, but collection would take a fifth of their time.
    importlib.import_module(f"{__package__}.warm_imports")
    for name in modules:
        with suppress(ModuleNotFoundError):  # A rank that needs the module reports it.
            importlib.import_module(name)
    forking.stand_by(directory)
    gc.enable()
    threads = os.environ.get("OMP_NUM_THREADS", "1").split(",")[0]
    if not threads.isdecimal():
        threads = "1"
    sys.modules["torch"].set_num_threads(max(1, int(threads)))


def exit_immediately(code: int) -> NoReturn:
    """Exit without interpreter teardown, which takes seconds and would delay the detection of the exit."""
    with suppress(SystemExit):
        sys.exit(code)  # wandb hooks sys.exit to record the exit code.
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    for variable, default in LIBRARY_VARIABLES.items():
        os.environ.setdefault(variable, default)
    library_notices.redirect(has_log=True)
    if fork_points.STANDBY_ENV in os.environ:
        stand_by(Path(os.environ[fork_points.STANDBY_ENV]), sys.argv[1:])
        del sys.argv[1:]
    try:
        exit_code = main(sys.argv[1:], os.environ)
    except Exception:  # noqa: BLE001 - prints the standard traceback
        sys.excepthook(*sys.exc_info())
        exit_code = FAILED_EXIT_CODE
    exit_immediately(exit_code)
