"""Checks before the first step that the disks have room for the weights, the checkpoints and the export."""

import tempfile
from pathlib import Path

from ciuic.ipc.rank_env import RankEnv
from ciuic_api.plurals import format_count
from ciuic_api.training.snapshot_layout import estimate_shard_bytes
from ciuic_api.training.spec import RUN_SCHEME, Export, ExportDtype, ExportFormat, Training
from ciuic_trainer.disk_space import DiskNeed, describe_shortage
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.export.writer import MAX_FILE_BYTES
from ciuic_trainer.model.weight_files import list_weight_files
from ciuic_trainer.pretrained.shared_download import plan_download
from ciuic_trainer.pretrained.source import Pretrained

ELEMENT_BYTES = {ExportDtype.FP8: 1, ExportDtype.FP16: 2, ExportDtype.BF16: 2, ExportDtype.FP32: 4}


def require_room(
    training: Training, export: Export | None, pretrained: Pretrained | None, env: RankEnv, run_dir: Path | None
) -> None:
    """Raise ConfigurationError if a new run would fill a disk. One rank of each pod calls this, before any download.

    `training` must have the model's sizes. `run_dir` is the run's directory, or None if its store is not on a disk.
    """
    needs = []
    if pretrained is not None and pretrained.snapshot is not None:
        assert pretrained.spec.pretrained is not None
        names = list_weight_files(pretrained.directory)
        needs.append(plan_download(pretrained.spec.pretrained, pretrained.snapshot, names, env))
    store_remedy = "enlarge the volume of checkpoint.path"
    if env.is_local:
        store_remedy = "keep the checkpoints and the export on a larger disk with --store DIRECTORY"
    if env.rank == 0 and run_dir is not None:
        count = min(env.kept_checkpoints + 1, training.steps or env.kept_checkpoints + 1)  # One is being written.
        size_bytes = count * estimate_shard_bytes(_count_trainable(training), 1)
        purpose = f"{format_count(count, 'checkpoint')} (see checkpoint.keep.last)"
        needs.append(DiskNeed(run_dir, size_bytes, purpose, store_remedy))
    if env.rank == 0 and export is not None:
        needs.append(_plan_export(training, export, run_dir, store_remedy))
    if shortage := describe_shortage(needs):
        raise ConfigurationError(shortage)


def _plan_export(training: Training, export: Export, run_dir: Path | None, store_remedy: str) -> DiskNeed:
    if export.format is ExportFormat.ADAPTER:
        size_bytes = _count_trainable(training) * ELEMENT_BYTES[export.dtype or ExportDtype.FP32]
    else:
        size_bytes = training.model.dimensions().parameters * ELEMENT_BYTES[export.dtype or ExportDtype.BF16]
    if export.location.startswith(RUN_SCHEME) and run_dir is not None:
        return DiskNeed(run_dir, size_bytes, "the export", store_remedy)
    if export.location.startswith("/"):
        replaced_bytes = sum(file.stat().st_size for file in Path(export.location).glob("*.safetensors"))
        remedy = "set training.export.path to a larger disk"
        return DiskNeed(Path(export.location), size_bytes - replaced_bytes, "the export", remedy)
    purpose = "a file of the export on its way to S3"
    return DiskNeed(
        Path(tempfile.gettempdir()), min(size_bytes, MAX_FILE_BYTES), purpose, "set TMPDIR to a larger disk"
    )


def _count_trainable(training: Training) -> int:
    return training.count_trainable_parameters(training.model.dimensions().parameters)
