"""Finds the paths that the arguments of a command may name, without knowing its options."""

import os
import re
from collections.abc import Iterable
from contextlib import suppress

_SEPARATORS = re.compile(r"""[\s"'=,;&|<>()\[\]]+""")


def list_named_paths(command: Iterable[str], working_directory: str) -> set[str]:
    """Return each word of a command as a resolved path, also from `--out=/x` or the text of `sh -c`.

    Most of them do not exist.
    """
    words: set[str] = set()
    for argument in command:
        text = os.path.expandvars(re.sub(r"\$\((\w+)\)", r"${\1}", argument))
        words.update((text, text.partition("=")[2], *_SEPARATORS.split(text)))
        words.update(quoted for _, quoted in re.findall(r"""(["'])(.+?)\1""", text))
    paths = set()
    for word in filter(None, words):
        with suppress(ValueError):  # No path has a null character.
            paths.add(os.path.realpath(os.path.join(working_directory, os.path.expanduser(word))))  # noqa: PTH111, PTH118
    return paths
