"""The first attempt of a local run is the user's command.

Each program runs bare and wrapped, on pipes and on a terminal. The two runs must have the same output, environment,
files, surviving processes and exit status, apart from the differences that `remove_allowed_differences` names. The
guide shows the same list.
"""

import os
import re
import shlex
import signal
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import psutil
import pytest

from ciuic.ipc.attempt_directory import SITE_DIR
from tests.support.local_runs import PROGRAM
from tests.support.terminals import Session, start_session, wait_until

Action = Callable[[Session], object]


@dataclass(frozen=True)
class Program:
    source: str = ""
    """The content of main.py."""
    command: str = "python main.py"
    caller: str = "exec {}"
    """The line of bash that calls the command."""
    options: str = ""
    dialog: tuple[tuple[str, Action], ...] = ()
    """Each action follows the output before it."""
    needs_terminal: bool = False


@dataclass(frozen=True)
class Outcome:
    exit_code: int
    output: bytes
    errors: bytes
    environ: dict[str, str]
    files: dict[str, bytes | None]
    survivors: list[list[str]]


def remove_allowed_differences(outcome: Outcome, *, is_terminal: bool) -> Outcome:
    # 1. Our lines on standard error.
    ours = re.compile(rb"DeepSeekJob: [^\n]*\n")
    output = ours.sub(b"", outcome.output) if is_terminal else outcome.output
    # 2. Our variables and the hook's path. The shell sets `_` to the program that it starts.
    environ = {name: value for name, value in outcome.environ.items() if not re.match("CIUIC_|_$", name)}
    if path := environ.pop("PYTHONPATH", "").removeprefix(str(SITE_DIR)).removeprefix(":"):
        environ["PYTHONPATH"] = path
    if "PYTHONHASHSEED" not in os.environ:  # The run has one of its own, unless the user has set one.
        environ.pop("PYTHONHASHSEED", None)
    # 3. Our directories.
    files = {name: data for name, data in outcome.files.items() if not name.startswith(("deepseekjob-runs", ".ciuic"))}
    # 4. The output passes through us, and then through `cat` for as long as a detached process keeps it open.
    survivors = [words for words in outcome.survivors if words != ["cat"]]
    errors = ours.sub(b"", outcome.errors)
    return replace(outcome, output=output, errors=errors, environ=environ, files=files, survivors=survivors)


def type_keys(keys: str) -> Action:
    return lambda session: session.type(keys)


def signal_first(number: int) -> Action:
    return lambda session: session.process.send_signal(number)


def signal_group(number: int) -> Action:
    return lambda session: os.killpg(session.process.pid, number)


def signal_all(number: int) -> Action:
    def send(session: Session) -> None:
        first = psutil.Process(session.process.pid)
        for process in (*first.children(recursive=True), first):
            process.send_signal(number)

    return send


SURROUNDINGS = """
import os, signal, sys
step(1)
open("environ", "w").write("\\0".join(f"{name}={value}" for name, value in os.environ.items()))
print(sys.argv[1:], sys.path[1:], os.path.exists("out"), oct(os.umask(0)), sys.stdout.line_buffering)
print([os.isatty(n) and tuple(os.get_terminal_size(n)) for n in range(3)])
print([line for line in open("/proc/self/status") if line.startswith(("SigIgn", "SigBlk"))])
os.write(7, b"through an inherited descriptor")
"""
OUTPUT = """
import os
for n in range(300):
    os.write(1, b"\\x1b[32mresult\\x1b[0m %d \\xff\\x00\\x1b]0;title\\x07\\n" % n)
    os.write(2, b"\\r%d%%\\x1b[A" % n)
os.write(2, b"\\n")
print(list(range(90_000)))
"""
TYPO = """
for epoch in range(1, 11):
    step(epoch)
    open("model", "a").write(f"epoch {epoch}\\n")
print(acuracy)
"""
SAVES_AT_CTRL_C = """
import os, signal, time
try:
    step(1)
    os.write(1, b"ready\\n")  # Ctrl+C can come between the two writes of an unbuffered print.
    time.sleep(600)
except KeyboardInterrupt:
    open("model", "w").close()
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.kill(os.getpid(), signal.SIGINT)
"""
COUNTS_SIGNALS = """
import os, signal
# A signal that came twice would appear before the next one. The child stands for the worker of a data loader.
numbers = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2}
for number in numbers:
    signal.signal(number, print)
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
reader, writer = os.pipe()
if os.fork() == 0:
    os.read(reader, 1)
    print("the child got", sorted(signal.sigpending()), flush=True)
    os._exit(0)
print("ready", flush=True)
while (number := signal.sigwait(numbers)) != signal.SIGUSR2:
    print("got", number.name, flush=True)
os.write(writer, b"x")
os.wait()
print("then", signal.sigtimedwait(numbers, 0.5))
"""
TRIAL = """
import sys
step(1)
open("trials", "a").write(sys.argv[1])
sys.exit(sys.argv[1] == "2")
"""
PROMPTS = """
import getpass
answers = [input("name?\\n"), getpass.getpass("key?\\n")]
breakpoint()
print(answers)
"""
DETACHES = """setsid sleep 601 >/dev/null 2>&1 </dev/null &
trap '' HUP
(read line <go; echo late >&2; exec sleep 602 >/dev/null 2>&1 </dev/null) &
until [ $(pgrep -cfx 'sleep 601' -P $$) = 1 ]; do :; done; exit 3"""
ANSWERS = (("name?", type_keys("me\n")), ("key?", type_keys("secret\n")), ("(Pdb) ", type_keys("c\n")))

PROGRAMS = {
    "surroundings": Program(
        SURROUNDINGS,
        "python main.py '$$x$$' '$(HOME)' '' 'a b'",
        "umask 027; trap '' HUP; RANK=0 PYTHONPATH=/their/path exec {} 7>seventh",
        options="--checkpoint-directory out",
    ),
    "script without a first line": Program(
        command="./run",
        caller="echo 'env -0 -u SHLVL >environ; ls /proc/self/fd' >run; chmod +x run; unset LANG LC_ALL LC_CTYPE; {}",
    ),
    "output": Program(OUTPUT),
    "input": Program("import sys; print(len(sys.stdin.readlines()))", caller="seq 100000 | {}"),
    "reader leaves": Program(command="yes", caller="{} | head -n 1; echo ${{PIPESTATUS[0]}}"),
    "typo after training": Program(TYPO),
    "killed": Program("import os; step(1); os.kill(os.getpid(), 9)"),
    "failed trial": Program(TRIAL, "bash -c 'python main.py 1; python main.py 2; sleep 3; python main.py 3'"),
    "detached processes": Program(
        command=f"bash -c {shlex.quote(DETACHES)}",
        caller="mkfifo go; {}; echo $?; echo >go; rm go; read line",
        dialog=(("late", type_keys("\n")),),
    ),
    "Ctrl+C stops the caller": Program(
        SAVES_AT_CTRL_C, caller="{}; touch next-line", dialog=(("ready", Session.interrupt),)
    ),
    "Ctrl+C stops a wrapper": Program(
        SAVES_AT_CTRL_C, "bash -c 'python main.py; touch next-line'", dialog=(("ready", Session.interrupt),)
    ),
    "signals for one process": Program(
        COUNTS_SIGNALS,
        dialog=(
            ("ready", signal_first(signal.SIGUSR1)),
            ("got SIGUSR1", signal_first(signal.SIGTERM)),
            ("got SIGTERM", signal_first(signal.SIGUSR2)),
        ),
    ),
    "signals for many processes": Program(
        COUNTS_SIGNALS,
        dialog=(
            ("ready", Session.interrupt),
            ("got SIGINT", signal_group(signal.SIGHUP)),
            ("got SIGHUP", signal_all(signal.SIGTERM)),
            ("got SIGTERM", signal_first(signal.SIGUSR2)),
        ),
    ),
    "prompts": Program(PROMPTS, dialog=ANSWERS, needs_terminal=True),
    "prompts below a script": Program(
        PROMPTS,
        caller="{}; echo more?; read line",
        dialog=(*ANSWERS, ("more?", type_keys("no\n"))),
        needs_terminal=True,
    ),
    "Ctrl+C at a prompt": Program(
        command="sh -c 'read line; echo again?; read line'",
        caller="echo first?; {}; touch next-line",
        dialog=(("first?", type_keys("yes\n")), ("again?", Session.interrupt)),
        needs_terminal=True,
    ),
    "Ctrl+Z": Program(
        command="sh -c 'echo ready; read line; echo $line'",
        caller='set -m; set -- {}; "$@"; echo suspended $?; fg',
        dialog=(("ready", type_keys("\x1a")), ("suspended", type_keys("on\n"))),
        needs_terminal=True,
    ),
}


def observe(program: Program, directory: Path, prefix: str, *, is_terminal: bool) -> Outcome:
    directory.mkdir()
    (directory / "main.py").write_text(f"from ciuic.progress import step\n{program.source}")
    with start_session(directory, program.caller.format(f"{prefix} {program.command}"), is_terminal) as session:
        for text, act in program.dialog:
            session.wait_for(text)
            act(session)
        exit_code = session.wait()
        wait_until(lambda: all(words[0] != "bash" for words in _list_survivors(session)))
        survivors = _list_survivors(session)
    files = {str(path.relative_to(directory)): _read(path) for path in directory.rglob("*")}
    entries = (files.pop("environ", None) or b"").decode().split("\0")
    environ = dict(entry.split("=", 1) for entry in entries if entry)
    return Outcome(exit_code, bytes(session.output), bytes(session.errors), environ, files, survivors)


def _read(path: Path) -> bytes | None:
    return path.read_bytes() if path.is_file() else None


def _list_survivors(session: Session) -> list[list[str]]:
    commands = []
    for process in session.list_processes():
        with suppress(psutil.Error):
            commands.append(process.cmdline() or ["bash"])  # It is empty in the middle of an exec.
    return sorted(commands)


@pytest.mark.parametrize(
    ("name", "place"),
    [
        (name, place)
        for name, program in PROGRAMS.items()
        for place in (("terminal",) if program.needs_terminal else ("pipes", "terminal"))
    ],
)
def test_wrapped_command_equals_the_bare_one(tmp_path: Path, name: str, place: str) -> None:
    program = PROGRAMS[name]
    is_terminal = place == "terminal"
    directory = tmp_path / "project"  # Both runs have the same path, which tracebacks show.
    bare = observe(program, directory, "", is_terminal=is_terminal)
    directory.rename(tmp_path / "bare")
    wrapped = observe(program, directory, f"{shlex.join(PROGRAM)} run {program.options} --", is_terminal=is_terminal)
    bare.environ.pop("_", None)
    assert vars(remove_allowed_differences(wrapped, is_terminal=is_terminal)) == vars(bare)
