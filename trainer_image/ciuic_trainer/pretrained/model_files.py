"""Selects the small files of a model repository: its configuration, tokenizer, chat templates, code and license."""

import hashlib
from fnmatch import fnmatchcase
from pathlib import Path

from ciuic_trainer.errors import ConfigurationError, MissingInputError
from ciuic_trainer.model.weight_files import ADAPTER_CONFIG, FIELD
from ciuic_trainer.storage import Folder

PATTERNS = ("*.json", "*.txt", "*.model", "*.tiktoken", "*.jinja", "*.py", "LICENSE*", "NOTICE*")
IGNORED_PATTERNS = (
    ".*",
    "*/*",
    "*_results.json",
    "trainer_state.json",
    "*quant*config.json",
    "*.bin.index.json",
    "*.h5.index.json",
    ADAPTER_CONFIG,
)
"""These files are hidden, or describe weights or a training run that an export does not contain."""
GENERATION_CONFIG = "generation_config.json"
CHAT_TEMPLATES_PATTERN = "additional_chat_templates/*.jinja"


def is_model_file(name: str) -> bool:
    """Return whether a relative path is one of a model's small files."""
    if fnmatchcase(name, CHAT_TEMPLATES_PATTERN):
        return name.count("/") == 1
    is_ignored = any(fnmatchcase(name, pattern) for pattern in IGNORED_PATTERNS)
    return not is_ignored and any(fnmatchcase(name, pattern) for pattern in PATTERNS)


def read_model_files(folder: Folder) -> dict[str, bytes]:
    """Return the content of a model's small files by relative path."""
    names = list(filter(is_model_file, folder.list_files()))
    return dict(zip(names, folder.read(names), strict=True))


def copy_model_files(folder: Folder, directory: Path) -> Path:
    """Copy a model's small files to `directory` and return it."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, content in read_model_files(folder).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    return directory


def compute_revision(name: str, config_file: Path, saved_revision: str | None) -> str:
    """Return the digest of a configuration file, which is the revision of a model that is not on the Hub.

    Raises ConfigurationError if the file is missing, or if its digest is not `saved_revision`.
    """
    if not config_file.is_file():
        raise MissingInputError(
            f"{FIELD}: {name} has no {config_file.name}; name the directory that contains this file"
        )
    revision = f"sha256:{hashlib.sha256(config_file.read_bytes()).hexdigest()[:16]}"
    if saved_revision is not None and saved_revision.startswith("sha256:") and saved_revision != revision:
        raise ConfigurationError(
            f"{FIELD}: {name}/{config_file.name} has changed since the checkpoint was written ({saved_revision}, now"
            f" {revision}); restore the file, or start a run with another name"
        )
    return revision
