"""Finds and downloads the files of one split of a dataset on the Hugging Face Hub or ModelScope.

The datasets library decides which files belong to a subset and a split, from the dataset card and the names of the
files. It sees empty files with those names, so that one method serves both hubs and only the selected files are
downloaded. Loading scripts never run.
"""

import shutil
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

import torch.distributed

from ciuic_api.data_files import DATA_SUFFIXES, split_suffixes
from ciuic_api.training.spec import Source
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.pretrained import hub

from .raw_files import RawFile, find_local_files

CARD = "README.md"
DEFAULT_SPLIT = "train"


def download_dataset(source: Source, on_progress: Callable[[], object]) -> tuple[str, list[RawFile]]:
    """Return the commit of a dataset and the files of the selected split, in order. Raises ConfigurationError."""
    commit, names = hub.list_dataset_files(source.path, source.revision)
    data_names = [name for name in names if split_suffixes(name)[0] in DATA_SUFFIXES and _is_relative(name)]
    if not data_names:
        raise ConfigurationError(
            f"{source.path} has no data files ({', '.join(DATA_SUFFIXES)}), and loading scripts and archives are not"
            " supported; choose another dataset, or convert this one"
        )
    with tempfile.TemporaryDirectory() as scratch:
        outline = Path(scratch, "dataset").resolve()
        for name in data_names:
            if Path(name).name not in ("dataset_infos.json", "dataset_info.json"):  # The library would parse them.
                (outline / name).parent.mkdir(parents=True, exist_ok=True)
                (outline / name).touch()
        if CARD in names:
            shutil.copyfile(hub.download_dataset_files(source.path, commit, [CARD], on_progress) / CARD, outline / CARD)
        selected = _select_files(source, outline, data_names)
    directory = hub.download_dataset_files(source.path, commit, selected, on_progress)
    return commit, [
        file._replace(name=f"{source.path}/{name}")
        for name in selected
        for file in find_local_files(str(directory / name))
    ]


def require_same_dataset(path: str, digest: str) -> None:
    """Raise ConfigurationError unless all ranks pass the same digest of a dataset's tokens. All ranks must call this.

    Without a store, each pod resolves the revision itself, and one of them may fall back to an older cached commit.
    """
    digests = [""] * torch.distributed.get_world_size()
    torch.distributed.all_gather_object(digests, digest)
    if len(set(digests)) > 1:
        raise ConfigurationError(
            f"training.data: the pods have different commits of {path}, which their logs name; set `revision` next to"
            " the path to one of them"
        )


def _is_relative(name: str) -> bool:
    return not {"", ".."} & set(name.split("/"))


def _select_files(source: Source, outline: Path, names: Sequence[str]) -> list[str]:
    import datasets  # This import takes seconds.

    try:
        builder = datasets.load_dataset_builder(
            str(outline), cache_dir=str(outline.parent / "cache"), name=source.subset
        )
    except Exception as error:  # The library raises many error types for a card that it cannot use.
        cause = " ".join(str(error).partition("Example of usage")[0].replace(str(outline), source.path).split())
        raise ConfigurationError(
            f"the files of {source.path} cannot be selected: {cause[:500]}; set or correct `subset` next to the path"
        ) from error
    splits = {str(split): files for split, files in builder.config.data_files.items()}
    split = source.split or DEFAULT_SPLIT
    if split not in splits:
        raise ConfigurationError(
            f"{source.path} has no split {split!r}, only {', '.join(map(repr, splits))}; set `split` next to the path"
        )
    selected = [file.removeprefix(f"{outline}/") for file in splits[split]]
    if outside := set(selected) - set(names):
        raise ConfigurationError(
            f"the card of {source.path} names {min(outside)}, which is not one of its data files;"
            " choose another dataset"
        )
    return selected
