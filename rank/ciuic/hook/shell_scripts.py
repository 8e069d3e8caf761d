"""Reads the shell scripts above this process, to learn what they will do after it has ended.

A running shell does not reveal whether `||` or `;` follows a command, or whether a launcher comes next. This is not a
complete parser: it evaluates nothing, and a word with a variable matches any text.
"""

from __future__ import annotations

import fnmatch
import functools
import os
import re
from collections.abc import Iterator, Mapping
from itertools import takewhile
from pathlib import Path
from typing import Any

from ciuic.ipc.attempt_directory import ATTEMPT_DIR
from ciuic.ipc.files import read_file
from ciuic.ipc.launchers import MPI_LAUNCHER
from ciuic.protocol.lazy_dataclasses import dataclass, replace
from ciuic.protocol.records import ShellEffect
from ciuic.system import procfs

from . import frameworks
from .patching import guarded

MAX_COMMANDS = 10_000
_SHELLS = ("sh", "bash", "dash", "busybox", "zsh")
_SCRIPT_DESCRIPTORS = (255, 10)
"""Bash and Dash keep their script open as these, also after `cd`."""
# The expressions are compiled at their first use, because a process without a shell above it needs none.
_HERE_DOCUMENT = r"""(?ms)<<-?\s*['"]?(\w+)['"]?([^\n]*)\n.*?^\s*\1$"""
_FUNCTION = r"(?:\bfunction +([\w-]+)(?: *\(\))?|\b([\w-]+) *\(\))\s*\{"
_WORD = r"""(?:\$\((?:[^()]|\([^()]*\))*\)|\\.|'[^']*'|"(?:[^"\\]|\\.)*"|[^\s;&|()<>'"\\])"""
_TOKEN = rf"#[^\n]*|(?:\d*[<>]+&?|&>+) *{_WORD}*|(?:\|[|&]?|&&)\s*|[;&\n()]|{_WORD}+"
_IGNORED_TOKEN = r"#|\d*[<>]|&>"
_BLOCK_ENDS = {"(": ")", "{": "}", "if": "fi", "case": "esac", "for": "done", "while": "done", "until": "done"}
_LIST_ENDS = (";", "&", "\n", ")", "}", "fi", "esac", "done", "do", "else", "elif")
_PREFIX = r"(\w+=\S* |(env|exec|time|nohup|timeout \S+|uv run|\S*python\S*|-u|-m) )*"
_PYTHON = _PREFIX + r"(\S*/)?python[\d.]* (?!-c|-V|--version|-m pip)|" + _PREFIX + r"\S+\.py($| )"
_CHANGING_VALUE = r"(\$\((?!\()|`)(?!\s*(dirname|basename|cd|pwd|nproc)\b)\s*\w+|\$\{?(S?RANDOM|EPOCH\w+)"


@dataclass(frozen=True)
class _Command:
    words: tuple[str, ...]
    is_tolerated: bool = False
    is_repeated: bool = False
    is_piped: bool = False
    """Whether its output goes into a pipe, whose last command gives the result."""
    is_chained: bool = False
    """Whether `&&`, `||` or `&` follows its pipeline, or it is a condition or negated. `set -e` does not apply then."""
    is_conditional: bool = False
    """Whether it is in a block or follows `&&` or `||`, so that the shell may skip it or run it in a subshell."""
    is_followed: bool = False
    """Whether a later line of the script runs after it."""

    @property
    def is_last(self) -> bool:
        return not (self.is_followed or self.is_chained or self.is_repeated)

    @property
    def is_exit(self) -> bool:
        return self.words[0] in ("exit", "return", "false", "kill") and self.words[1:] != ("0",)


def _parse_script(text: str) -> list[_Command]:
    """Return the simple commands of a script. A call of a function is replaced with the commands of that function."""
    text = re.sub(_HERE_DOCUMENT, r"\2", text).replace("\\\n", "")
    tokens = re.findall(_TOKEN, re.sub(_FUNCTION, r"function \1\2 {", text))
    return _parse_block((token.strip() or token for token in tokens if not re.match(_IGNORED_TOKEN, token)), "", {})


def _parse_block(tokens: Iterator[str], end: str, functions: dict[str, list[_Command]]) -> list[_Command]:
    """Consume the tokens up to `end`, and return their commands.

    The definitions of functions are added to `functions`.
    """
    commands: list[_Command] = []
    words: list[str] = []
    list_start = previous_start = pipeline_start = branch_start = 0
    is_negated = False
    checked: list[range] = []  # The commands before each `||`. Those after them handle their failure.
    for token in tokens:
        if token == "{" and len(words) == 2 and words[0] == "function":
            functions[words[1]] = _parse_block(tokens, "}", functions)
            words = []
            continue
        is_keyword = not words and token in (*_BLOCK_ENDS, *_LIST_ENDS, "then", "!")
        is_negated |= is_keyword and token == "!"
        if not is_keyword and token not in ("||", "&&", "|", "|&", ";", "&", "\n", "(", ")"):
            words.append(re.sub(r"""['"\\]""", "", token))
            continue
        if (words or token in _BLOCK_ENDS) and list_start == len(commands):
            _mark(commands, range(max(branch_start, previous_start), list_start), is_followed=True)
        if words and len(commands) < MAX_COMMANDS:
            commands += functions.get(words[0], [_Command(tuple(words))])
            if pipeline_start > list_start:
                _mark(commands, range(pipeline_start, len(commands)), is_conditional=True)
        words = []
        if token in ("|", "|&"):
            _mark(commands, range(pipeline_start, len(commands)), is_piped=True)
        elif token in ("&&", "||", "&") or (is_negated and token in _LIST_ENDS):
            _mark(commands, range(pipeline_start, len(commands)), is_chained=True)
        if token in ("then", "do"):
            _mark(commands, range(branch_start, len(commands)), is_chained=True)
        if token in ("&&", "||", *_LIST_ENDS):
            pipeline_start = len(commands)
            is_negated = False
        if token in ("else", "elif"):
            branch_start = len(commands)
        if token in _BLOCK_ENDS:
            block = _parse_block(tokens, _BLOCK_ENDS[token], functions)
            _mark(block, range(len(block)), is_conditional=True)
            if _BLOCK_ENDS[token] == "done":
                _mark(block, range(len(block)), is_repeated=True)
            commands += block
        elif token == "||":
            checked.append(range(list_start, len(commands)))
        elif token == "then":
            condition = range(previous_start, len(commands))
            commands += _parse_block(tokens, "fi", functions)
            _mark_tolerated(commands, condition)
            return commands
        elif token in _LIST_ENDS:
            while checked:
                _mark_tolerated(commands, checked.pop())
            if list_start < len(commands):
                previous_start = list_start
                list_start = len(commands)
            if token == end:
                break
    return commands


def _mark_tolerated(commands: list[_Command], checked: range) -> None:
    """Mark the commands whose result is checked, unless the commands that handle it may end the script."""
    if not any(command.is_exit for command in commands[checked.stop :]):
        _mark(commands, checked, is_tolerated=True)


def _mark(commands: list[_Command], indexes: range, **flags: Any) -> None:
    for index in indexes:
        commands[index] = replace(commands[index], **flags)


def _measure_match(command: _Command, arguments: list[str]) -> int:
    """Return how many literal characters of a command match the arguments of a process, or -1 if it is another
    command."""
    programs = [argument.rpartition("/")[2] for argument in arguments[:2]]  # The first may be a script's interpreter.
    words = list(command.words)
    while words and re.match(r"\w+=", words[0]):
        del words[0]
    for start, word in enumerate(words):
        if (name := word.rpartition("/")[2]) in programs:  # A wrapper, such as `env`, has replaced itself.
            words = [name, *words[start + 1 :]]
            arguments = arguments[programs.index(name) :]
            break
    pattern = " ".join(map(_to_pattern, words)).replace(" *", "*")
    text = " ".join([arguments[0].rpartition("/")[2], *arguments[1:]])
    if not fnmatch.fnmatchcase(text, pattern):
        return -1
    return len(pattern.replace("*", ""))


def _to_pattern(word: str) -> str:
    """Return a wildcard for a word that the shell would expand, and otherwise the word."""
    return "*" if re.search(r"[$`*?~{\[]", word) else word


def is_tolerated(script: str, arguments: list[str]) -> bool:
    """Return whether a script checks the result of the process with these arguments, and continues if it has failed."""
    matches = [(_measure_match(command, arguments), command.is_tolerated) for command in _parse_script(script + "\n")]
    length, tolerates = max(matches, default=(-1, False))
    return length >= 0 and tolerates


def find_shell_effect(scripts: Mapping[str, list[str]]) -> ShellEffect:
    """Return what the scripts above a process do with its failure. Each has the arguments of the child that it runs."""
    is_passed_on = is_last = True
    is_piped = False
    for script, arguments in scripts.items():
        commands = _parse_script(script + "\n")
        lengths = [_measure_match(command, arguments) for command in commands]
        longest = max(lengths, default=-1)
        if longest < 0:
            return ShellEffect.MAY_HIDE
        for index in (index for index, length in enumerate(lengths) if length == longest):
            is_passed_on &= _passes_failure_on(commands, index)
            is_last &= commands[index].is_last
            is_piped |= commands[index].is_piped
    if is_passed_on:
        return ShellEffect.PASSES_ON
    return ShellEffect.ONLY_PIPE_HIDES if is_last and is_piped else ShellEffect.MAY_HIDE


def _passes_failure_on(commands: list[_Command], index: int) -> bool:
    """Return whether a script is sure to fail with one of its commands, because that is the last or `set -e` applies.

    Any other handling, such as `exit $code` or a trap, depends on values that only the running shell has.
    """
    command = commands[index]
    earlier = commands if command.is_repeated else commands[:index]
    has_trap = any(other.words[0] == "trap" and {"EXIT", "ERR", "0"} & set(other.words) for other in earlier)
    if has_trap or command.is_chained or (command.is_piped and not _is_option_set(earlier, "o pipefail")):
        return False
    return command.is_last or _is_option_set(earlier, "e[a-zA-Z]*|o errexit")


def _is_option_set(commands: list[_Command], option: str) -> bool:
    """Return whether an option of `set` is sure to be on after some commands. `option` matches it after `-` or `+`."""
    is_set = False
    for command in commands:
        text = " ".join(command.words).partition(" -- ")[0]
        for match in re.finditer(rf" ([-+])[a-zA-Z]*(?:{option})\b", text) if command.words[0] == "set" else ():
            is_set = match[1] == "-" and (is_set or not command.is_conditional)
    return is_set


@functools.cache
@guarded
def read_shell_effect() -> ShellEffect:
    return find_shell_effect(_list_scripts())


def _read_arguments(pid: int) -> list[str]:
    return os.fsdecode(procfs.read_file(pid, "cmdline")).split("\0")[:-1]


@functools.cache
def _list_scripts() -> dict[str, list[str]]:
    """Return the script of each shell of the command above this process, with the arguments of the child that leads
    here."""
    scripts: dict[str, list[str]] = {}
    child = _read_arguments(os.getpid())
    for pid in procfs.list_ancestors(os.getpid()):
        if f"{ATTEMPT_DIR}=".encode() not in procfs.read_file(pid, "environ"):
            break
        arguments = _read_arguments(pid)
        if procfs.read_executable_name(pid) not in _SHELLS:
            child = arguments
        elif text := _read_script(pid, arguments):  # A subshell has its parent's script, or has closed it.
            # A first line such as `#!/bin/bash -e` counts only if the shell has got its options.
            options = takewhile(lambda word: re.fullmatch(r"[-+]\w+|pipefail|errexit", word), arguments[1:])
            scripts.setdefault(f"set {' '.join(options)}\n{text}", child)
            child = arguments
    return scripts


def _read_script(pid: int, arguments: list[str]) -> str:
    for option, text in zip(arguments, arguments[1:]):
        if re.fullmatch(r"-[a-z]*c", option):
            return text
    return os.fsdecode(b"".join(read_file(Path(f"/proc/{pid}/fd/{number}")) for number in _SCRIPT_DESCRIPTORS))


@functools.cache
@guarded
def is_failure_tolerated() -> bool:
    """Return whether a shell above this process continues on purpose if it fails, as with `|| echo skipped`."""
    return any(is_tolerated(text, child) for text, child in _list_scripts().items())


def has_shell() -> bool:
    return bool(_list_scripts())


def _list_commands() -> list[_Command]:
    """Return the commands of the scripts above this process, and of those that they name."""
    texts = set(_list_scripts())
    for name in re.findall(r"[\w./-]+\.(?:ba)?sh\b", " ".join(texts)):
        texts.add(os.fsdecode(read_file(Path(name))))
    return [command for text in texts for command in _parse_script(text + "\n")]


def _is_launcher(command: str) -> bool:
    launchers = "|".join([MPI_LAUNCHER, *frameworks.LAUNCH_COMMANDS])
    return bool(re.match(rf"{_PREFIX}(\w+=|\S*/)?({launchers})($| (?!--help|--version))", command))


@functools.cache
@guarded
def count_launchers() -> int:
    return sum(_is_launcher(" ".join(command.words)) for command in _list_commands())


def has_several_programs() -> bool:
    """Return whether the shell scripts run several Python programs or launchers, or one of them in a loop."""
    count = 0
    for command in _list_commands():
        text = " ".join(command.words)
        if _is_launcher(text) or re.match(_PYTHON, text) or (command.is_repeated and ".sh" in text):
            count += 2 if command.is_repeated else 1
    return count > 1


def find_changing_value() -> str | None:
    """Return the beginning of an expression, such as `$(date`, that a shell above this process would evaluate again."""
    for text in _list_scripts():
        if match := re.search(_CHANGING_VALUE, re.sub(r"(?m)(^|\s)#.*", "", text)):
            return match[0]
    return None
