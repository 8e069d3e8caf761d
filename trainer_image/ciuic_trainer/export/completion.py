"""Exports the model after the last step.

The ranks gather their master weights, and one rank of each pod writes files.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import torch
import torch.distributed

from ciuic import progress
from ciuic.ipc.rank_env import RankEnv
from ciuic_api.training.spec import EXPORT_DIRECTORY, EXPORT_PROVENANCE, RUN_SCHEME, Export, ExportFormat, Training
from ciuic_store.manifest import RunMetadata
from ciuic_trainer.checkpoints.snapshot import compute_state_digests, get_persistent_buffers
from ciuic_trainer.engine.base import Engine
from ciuic_trainer.engine.device import Device
from ciuic_trainer.engine.digest import reduce_digests
from ciuic_trainer.engine.partition import get_partition
from ciuic_trainer.errors import ConfigurationError, ResourceError
from ciuic_trainer.metrics.log import Log
from ciuic_trainer.model.pretrained_config import read_stored_config
from ciuic_trainer.preparation.job_data import JobData
from ciuic_trainer.pretrained.source import Pretrained
from ciuic_trainer.storage import Folder, open_folder

from .adapters import merge_adapters, write_adapters
from .description import Description, describe_model, encode_json, require_dtype
from .source_tensors import Weight
from .writer import Team, read_exporting_job, write_file, write_model

FIELD = "training.export.path"
GATHER_ELEMENTS = 2**25
"""A parameter is gathered in pieces of this size, which limits the device memory that the export needs."""


class CompletionExport:
    """Performs `training.export`, or does nothing if the job has no export."""

    def __init__(self, training: Training, pretrained: Pretrained | None, data: JobData, env: RankEnv) -> None:
        self._training = training
        self._pretrained = pretrained
        self._data = data
        self._env = env
        # A standalone run has no store for the default export.
        self.settings = find_export(training, pretrained) if training.export or env.store else None
        self.claim = (env.job, self.settings.location) if self.settings else None

    def check_destination(self, restored: RunMetadata | None) -> None:
        """Check the destination before training, unless the restored run has done so. Raises ConfigurationError."""
        if export := self.settings:
            config = {}
            if self._pretrained is not None:
                config = read_stored_config(self._pretrained.spec.pretrained, self._pretrained.directory)
            require_dtype(export.dtype, config)
        if self.claim is not None and self._env.rank == 0 and (restored is None or restored.export_claim != self.claim):
            with self._claim_destination(self.claim[1]):
                pass

    def run(self, engine: Engine, step: int, device: Device, log: Log) -> None:
        """Write the model. All ranks must call this. Raises ConfigurationError if the destination cannot be written."""
        export = self.settings
        pretrained = self._pretrained
        if export is None:
            return
        model = self._training.model
        directory = None
        revision = None
        if pretrained is not None:
            model = pretrained.spec
            directory = pretrained.directory
            revision = pretrained.revision
        description = describe_model(model, self._training.get_sequence_length(), directory, export.dtype)
        lora = self._training.lora
        weights = list(_list_weights(engine, torch.float32 if lora else description.dtype, device))
        env = self._env
        is_adapter = export.format is ExportFormat.ADAPTER
        place = export.path or f"{EXPORT_DIRECTORY}/ in the run's directory"
        log.info(f"exporting the {'adapter' if is_adapter else 'model'} to {place}")
        # Every rank plans the same files, so each needs the complete description.
        if self._data.overrides_tokenizer or not description.has_tokenizer():
            self._add_data_tokenizer(description, log)
        description.add_stop_token(self._data.stop_token)
        digest = reduce_digests(compute_state_digests(engine, ("parameters",)), device.torch)["parameters"]
        provenance = {"job": env.job, "step": step, "pretrained": model.pretrained, "digest": f"{digest:016x}"}
        provenance |= {"revision": revision, "promptFormat": self._training.data.prompt_format}
        source = None
        shapes = {weight.name: weight.shape for weight in weights}
        if pretrained is not None and not is_adapter and (lora or description.needs_source(shapes)):
            source = pretrained.open_weights()
            if lora:
                weights = merge_adapters(weights, lora, description.dtype)
        team = Team(env.rank, env.world_size, can_write=env.local_rank == 0)
        with self._claim_destination(export.location) as folder:
            if lora and is_adapter:
                writable = folder if env.rank == 0 else None
                size_bytes = write_adapters(writable, description, weights, lora, export.dtype, provenance)
            else:
                size_bytes = write_model(folder, description, weights, provenance, source, team)
        log.record("export", step=step, path=export.location, bytes=size_bytes)
        log.info(f"exported step {step} ({size_bytes:,} bytes of weights)")
        # A rank that exited early would look stuck or finished while rank 0 is still uploading.
        torch.distributed.barrier()

    @contextmanager
    def _claim_destination(self, path: str) -> Iterator[Folder]:
        """Yield the destination if it is empty or belongs to this job. An empty one gets a file that names the job."""
        if path.startswith(RUN_SCHEME) and self._env.store is None:
            raise ConfigurationError(f"{FIELD} is missing, and there is no store for the model; set it")
        folder = open_folder(path, self._env, FIELD)
        try:
            if self._env.rank == 0:
                self._claim(folder, path)
            yield folder
        except OSError as error:
            raise ResourceError(
                f"{FIELD}: {path} cannot be written: {error}; check its permissions and free space"
            ) from error

    def _claim(self, folder: Folder, path: str) -> None:
        names = [name for name in folder.list_files() if not name.startswith(".")]
        # The export inside a run passes to the job that continues that run.
        is_inherited = path.startswith(RUN_SCHEME) and EXPORT_PROVENANCE in names
        if not names:
            write_file(folder, EXPORT_PROVENANCE, encode_json({"job": self._env.job}))
        elif not is_inherited and read_exporting_job(folder) != self._env.job:
            raise ConfigurationError(
                f"{FIELD}: {path} has files that this job did not export, such as {names[0]}; choose an empty location"
            )

    def _add_data_tokenizer(self, description: Description, log: Log) -> None:
        path = self._data.first_directory
        end_token = self._data.sources[0].manifest.end_token
        if not description.use_data_tokenizer(open_folder(path, self._env, "training.data"), end_token):
            log.info(f"the export has no tokenizer, because {path} has none")


def find_export(training: Training, pretrained: Pretrained | None) -> Export | None:
    """Return the export of settings whose model has been given its sizes."""
    if pretrained is not None:
        training = training.model_copy(update={"model": pretrained.spec})
    return training.get_export()


def _list_weights(engine: Engine, dtype: torch.dtype, device: Device) -> Iterator[Weight]:
    """Yield the parameters, which all ranks must load together, and then the buffers, which keep their dtype."""
    for group in engine.sub_groups():
        offset = 0
        for name, parameter in group.parameters.items():
            shape, _, _, values = get_partition(parameter)
            partition = group.master_weights.detach()[offset : offset + len(values)]
            gather = partial(_gather, partition, math.prod(shape), dtype, device)
            yield Weight(name, shape, dtype, gather, partial(gather, keep=False))
            offset += len(partition)
    for name, buffer in get_persistent_buffers(engine).items():
        yield Weight(name.removeprefix("buffer."), tuple(buffer.shape), buffer.dtype, buffer.cpu)


def _gather(
    partition: torch.Tensor, elements: int, dtype: torch.dtype, device: Device, *, keep: bool = True
) -> torch.Tensor:
    """Return a whole flattened parameter on the CPU, or an empty tensor unless `keep`. All ranks must call this."""
    progress.heartbeat()
    world_size = torch.distributed.get_world_size()
    whole = torch.empty(world_size, len(partition) if keep else 0, dtype=dtype)
    piece_size = max(1, GATHER_ELEMENTS // world_size)
    for start in range(0, len(partition), piece_size):
        piece = partition[start : start + piece_size].to(device.torch)
        pieces = torch.empty(world_size, len(piece), dtype=piece.dtype, device=device.torch)
        torch.distributed.all_gather(list(pieces), piece)
        if keep:
            whole[:, start : start + len(piece)] = pieces
    return whole.flatten()[:elements]
