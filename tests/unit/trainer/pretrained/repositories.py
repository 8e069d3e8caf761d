"""Writes the files of a repository on an imitated hub, and reads them as a dataset."""

from pathlib import Path

from ciuic_api.training.spec import Source
from ciuic_trainer.preparation.hub_datasets import download_dataset


def write_files(directory: Path, contents: dict[str, str]) -> Path:
    for name, content in contents.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(content)
    return directory


def read_dataset(path: str, **selection: str) -> list[str]:
    _, files = download_dataset(Source.model_validate({"path": path, **selection}), lambda: None)
    return [file.local_path.read_text() for file in files if file.local_path]
