"""Recognizes the test and validation files of a dataset's directory by their names.

A word such as "test" can also be the subject of a file, as in `blood_test_qa.jsonl`. It marks a split only if it is a
whole name, or if the names of the other files show that the directory is divided into splits.
"""

import re
from collections.abc import Sequence
from pathlib import PurePosixPath

from ciuic_api.data_files import split_suffixes

_EVALUATION = {"test", "testing", "val", "valid", "validation", "dev", "eval", "evaluation", "测试", "验证"}
_TRAINING = {"train", "training", "训练"}
_SPLITS = _EVALUATION | _TRAINING
_FIRST_WORDS = {"test", "val"}
"""Beside a training file, these begin the name of a split. Others often begin a subject, as in `dev_ops.jsonl`."""
_FILLER = re.compile(r"(dataset|data|set|split|part|shard|数据集|数据|集)$")
_SHARD_NUMBER = re.compile(r"\d+-of-\d+.*")
_WORD = re.compile(r"[^\W\d_]+")
_JOINT = re.compile(
    r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])"  # testA, QATest
    r"|(?<=[A-Za-z])(?=[一-鿿])|(?<=[一-鿿])(?=[A-Za-z])"  # 测试集A
    r"|(?i:(?<=test)(?=[ab](?![a-z])))"  # testa
)
"""Matches between two words that have no separator."""


def find_evaluation_files(directory: str, names: Sequence[str]) -> list[str]:
    """Return those of the files below a directory that are for evaluation, or none if all are.

    A file that a path or a pattern names is not below `directory`, so it is never among them.
    """
    prefix = directory.rstrip("/") + "/"
    respelled = {name: prefix + _JOINT.sub("_", name.removeprefix(prefix)) for name in names if name.startswith(prefix)}
    marked = set(find_separated_evaluation_files(directory, [respelled.get(name, name) for name in names]))
    separated = find_separated_evaluation_files(directory, names)
    splits = {*separated, *(name for name in respelled if respelled[name] in marked)}
    return sorted(splits) if len(splits) < len(names) else separated


def find_separated_evaluation_files(directory: str, names: Sequence[str]) -> list[str]:
    """Return the evaluation files that `find_plain_evaluation_files`, a first word or a Chinese twin marks.

    Stored runs have left out exactly these files, and find their tokens by that selection. Do not change it.
    """
    paths = _split_paths(directory, names)
    stems = {name: "/".join(map(" ".join, parts)) for name, parts in paths.items()}
    training = {name for name, stem in stems.items() if "训练" in stem or _TRAINING.intersection(_WORD.findall(stem))}
    twins = {  # Chinese names have no separators between their words.
        stem[: match.start()] + word + stem[match.end() :]
        for stem in stems.values()
        for match in re.finditer("训练", stem)
        for word in ("测试", "验证")
    }
    splits = {*find_plain_evaluation_files(directory, names), *(name for name in paths if stems[name] in twins)}
    if training:
        splits |= {name for name in paths.keys() - training if any(_FIRST_WORDS & {*part[:1]} for part in paths[name])}
    return sorted(splits) if len(splits) < len(names) else []


def find_plain_evaluation_files(directory: str, names: Sequence[str]) -> list[str]:
    """Return the evaluation files that a whole name, a last word or a twin with separate words marks.

    Stored runs have left out exactly these files, and find their tokens by that selection. Do not change it.
    """
    paths = _split_paths(directory, names)
    words = {name: {word for part in parts for word in part} for name, parts in paths.items()}
    suspects = {name for name in paths if words[name] & _EVALUATION and not words[name] & _TRAINING}
    other_subjects = {frozenset(words[name] - _SPLITS) for name in paths.keys() - suspects}
    has_training_file = any(found & _TRAINING for found in words.values())

    def is_split(name: str) -> bool:
        is_whole_name = any(part and _EVALUATION.issuperset(part) for part in paths[name])  # test/a.json, dev-1.csv
        has_twin = words[name] - _SPLITS in other_subjects  # qa_test_zh.json beside qa_train_zh.json or qa_zh.json
        is_last_word = not _EVALUATION.isdisjoint(paths[name][-1][-1:])  # qa_test.json beside train.json
        return is_whole_name or has_twin or (is_last_word and has_training_file)

    splits = sorted(filter(is_split, suspects))
    return splits if len(splits) < len(names) else []


def _split_paths(directory: str, names: Sequence[str]) -> dict[str, list[list[str]]]:
    prefix = directory.rstrip("/") + "/"
    return {name: _split_words(name.removeprefix(prefix)) for name in names if name.startswith(prefix)}


def _split_words(path: str) -> list[list[str]]:
    """Return the words of each part of a path, without suffixes, numbers and words such as "data"."""
    file = PurePosixPath(path.lower())
    _, compression = split_suffixes(path)
    stem = (file.with_suffix("") if compression else file).stem
    parts = (_WORD.findall(_SHARD_NUMBER.sub("", part)) for part in (*file.parent.parts, stem))
    return [[core for word in part if (core := _FILLER.sub("", word))] for part in parts]
