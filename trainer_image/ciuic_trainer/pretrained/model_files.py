"""Selects the small files of a model repository: its configuration, tokenizer, chat templates, code and license."""

import hashlib
from collections.abc import Collection
from fnmatch import fnmatchcase
from pathlib import Path

from ciuic_trainer.data.dataset import TOKENIZER, TOKENIZER_CONFIG
from ciuic_trainer.errors import ConfigurationError, MissingInputError
from ciuic_trainer.model.weight_files import ADAPTER_CONFIG, CONFIG, FIELD, INDEX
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
ESSENTIAL_PATTERNS = (
    CONFIG,
    ADAPTER_CONFIG,
    GENERATION_CONFIG,
    INDEX,
    TOKENIZER,
    TOKENIZER_CONFIG,
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    CHAT_TEMPLATES_PATTERN,
)
"""transformers caches these files of every model that has them. Without one, the model could load with other
settings."""
VOCABULARY_FILES = ("tokenizer.model", "vocab.txt", "vocab.json", "merges.txt")
"""Without a tokenizer.json, these are essential too. transformers would create an empty tokenizer."""


def is_model_file(name: str) -> bool:
    """Return whether a relative path is one of a model's small files."""
    if fnmatchcase(name, CHAT_TEMPLATES_PATTERN):
        return name.count("/") == 1
    is_ignored = any(fnmatchcase(name, pattern) for pattern in IGNORED_PATTERNS)
    return not is_ignored and any(fnmatchcase(name, pattern) for pattern in PATTERNS)


def has_essential_files(directory: Path, listing: Collection[str] | None) -> bool:
    """Return whether a cached commit is usable. `listing` has the paths of all its files, or is None if unknown."""
    if listing is None:  # transformers caches no listing for a model with one weight file.
        return any((directory / name).is_file() for name in (TOKENIZER, *VOCABULARY_FILES, ADAPTER_CONFIG))
    patterns = ESSENTIAL_PATTERNS if TOKENIZER in listing else (*ESSENTIAL_PATTERNS, *VOCABULARY_FILES)
    essential = [name for name in listing if any(fnmatchcase(name, pattern) for pattern in patterns)]
    return bool(essential) and all((directory / name).is_file() for name in essential)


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
