"""Generates a training program from a seed, with the stops that interrupt it. `actions.py` has its vocabulary."""

import random
import signal
from dataclasses import dataclass, field
from enum import Enum

from tests.support.differential.actions import PRIVATE_PREFIX

SECOND_RANK = "-rank1"
"""The names that rank 1 writes contain this, and no others do."""
AFTER_SAVE = ("latest", "best.pt", "saving.flag")
"""These files are written with a complete save, and may go back with it."""
CRASH_CODES = (1, 3, 143, 255, -signal.SIGKILL, -signal.SIGKILL)
HANDLER_CODES = (0, 1, 143, -signal.SIGTERM)
PAUSES_SECONDS = (0, 0, 0.1, 1.0)
"""The agent misses some states of the directory, and sees others."""


class Stop(Enum):
    CRASH = "a crash"
    DELETION = "a deleted pod"
    LOST_NODE = "a lost node"


class Storage(Enum):
    DISK = "one pod"
    VOLUME = "one pod with a volume"
    DISKS = "two pods with a disk each"
    SHARED = "two pods with a shared volume"

    @property
    def is_lasting(self) -> bool:
        return self in (Storage.VOLUME, Storage.SHARED)


class Declaration(Enum):
    NONE = "undeclared saves"
    PATTERN = "a pattern"
    MARKER = "a marker"


class Layout(Enum):
    NEW_FILES = "step-{}.pt"
    SAME_FILES = "last.pt"
    NEW_DIRECTORIES = "step-{}"
    SAME_DIRECTORY = "last"

    @property
    def has_directories(self) -> bool:
        return self in (Layout.NEW_DIRECTORIES, Layout.SAME_DIRECTORY)

    @property
    def has_new_names(self) -> bool:
        return self in (Layout.NEW_FILES, Layout.NEW_DIRECTORIES)


class Habit(Enum):
    STEPS = "steps"
    SHELL = "a shell around the command"
    RENAMES = "atomic renames"
    BACKGROUND = "a background writer"
    BEST = "an optional file"
    ROTATION = "deleted saves"
    LINK = "a link to the newest save"
    RESULTS = "results that are deleted later"
    LOGS = "logs"
    SQLITE = "SQLite"
    MAPPED = "a mapped file"
    ANSWERS = "results that are appended between saves"
    OVERLAP = "a slow save that overlaps the others"
    PRIVATE = "an empty directory and modes"
    NEIGHBOR = "a second writer during and between attempts"


class Point(Enum):
    """The place in the last save at which an attempt stops."""

    AFTER = "a stop after a save"
    IN_FILE = "a stop within a file"
    BETWEEN_FILES = "a stop between two files"
    HANDLER = "a save in a SIGTERM handler"


@dataclass
class Attempt:
    stop: Stop
    point: Point
    slot: int
    """The pod that crashes or is removed."""
    exit_code: int | None = None
    unfinished: set[str] = field(default_factory=set)
    """The files that may go back, because their save is provably unfinished."""
    edits: dict[str, str] = field(default_factory=dict)
    """The files that somebody else writes after the pod has gone."""


@dataclass
class Program:
    storage: Storage
    declaration: Declaration
    layout: Layout
    habits: set[Habit]
    attempts: list[Attempt] = field(default_factory=list)
    saves: list[dict[str, str]] = field(default_factory=list)
    """The contents of the files that each save needs, by name."""
    source: str = ""

    @property
    def pods(self) -> int:
        return 1 if self.storage in (Storage.DISK, Storage.VOLUME) else 2

    @property
    def checkpoint(self) -> dict[str, str]:
        """The fields of `spec.checkpoint` that declare the saves."""
        pattern = self.layout.value.format("*")
        if self.declaration is Declaration.MARKER:
            return {"completionMarker": f"{pattern}/DONE"}
        if self.declaration is Declaration.PATTERN:
            return {"pattern": pattern.replace("last.pt", "last*.pt")}
        return {}

    def list_features(self) -> set[Enum]:
        features: set[Enum] = {self.storage, self.declaration, self.layout, *self.habits}
        for attempt in self.attempts:
            features |= {attempt.stop, attempt.point}
        return features


def generate_program(seed: int) -> Program:
    return _Generator(seed).generate()


class _Generator:
    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        layout = self._random.choice([Layout.SAME_FILES, *Layout])
        declaration = self._random.choice([Declaration.NONE, *Declaration])
        if declaration is Declaration.MARKER and not layout.has_directories:
            layout = Layout.NEW_DIRECTORIES if layout.has_new_names else Layout.SAME_DIRECTORY
        habits = {habit for habit in Habit if self._flip(0.7 if habit is Habit.STEPS else 0.45)}
        storage = self._random.choice([Storage.DISKS, *Storage])
        habits.discard(Habit.NEIGHBOR)
        if storage.is_lasting and seed % 4:
            habits.add(Habit.NEIGHBOR)
        if Habit.STEPS not in habits or declaration is Declaration.NONE or not layout.has_new_names:
            habits.discard(Habit.OVERLAP)
        self._program = Program(storage, declaration, layout, habits)
        self._journal_mode = self._random.choice(["DELETE", "WAL"])
        self._lines: list[str] = []
        self._depth = 0

    def generate(self) -> Program:
        program = self._program
        self._add("from actions import Rank\n")
        self._add(f"rank = Rank(pods={program.pods}, has_steps={self._has(Habit.STEPS)})")
        for number in range(1, self._random.choice([1, 2]) + 1):
            self._add(f"if rank.attempt == {number}:")
            self._depth += 1
            self._add_attempt()
            self._depth -= 1
        self._add("rank.wait_for_stop()")
        program.source = "\n".join(self._lines) + "\n"
        return program

    def _add_attempt(self) -> None:
        stop = self._random.choice([Stop.CRASH, Stop.DELETION, *Stop])
        points = [Point.AFTER, Point.AFTER, Point.IN_FILE, Point.BETWEEN_FILES]
        if stop is Stop.DELETION:
            points += [Point.HANDLER] * 3
        attempt = Attempt(stop, self._random.choice(points), self._random.randrange(self._program.pods))
        self._program.attempts.append(attempt)
        self._add_beginning(attempt)
        # Without steps, each stored save takes a quiet period.
        stored_saves = self._random.randint(stop is Stop.LOST_NODE, 2 if self._has(Habit.STEPS) else 1)
        for index in range(stored_saves + self._random.randint(0, 2)):
            self._add_training(is_awaited=index < stored_saves)
            self._add_save(attempt, is_awaited=index < stored_saves)
        self._add_training()
        self._add_answers()
        if attempt.point is Point.HANDLER:
            attempt.exit_code = self._random.choice(HANDLER_CODES)
            self._add("def save_and_exit():")
            self._depth += 1
            self._add_save(attempt)
            self._add(f"rank.exit({attempt.exit_code:d})")
            self._depth -= 1
        else:
            self._add_save(attempt, point=attempt.point)
        self._add_pause()
        self._add("rank.barrier()")
        if stop is Stop.CRASH:
            attempt.exit_code = self._random.choice(CRASH_CODES)
            self._add(f"rank.exit({attempt.exit_code:d})", attempt.slot)
        elif self._has(Habit.NEIGHBOR):
            edited = [*self._name_neighbor_files(), *list(self._program.saves[-1])[: 2 - self._program.pods]]
            attempt.edits = {name: f"<somebody has replaced {name}>" for name in edited}
        self._add(f"rank.wait_for_stop({'save_and_exit' if attempt.point is Point.HANDLER else ''})")

    def _add_beginning(self, attempt: Attempt) -> None:
        program = self._program
        self._add_answers()
        for slot, tag in self._list_ranks() if self._has(Habit.PRIVATE) else ():
            self._add(f"rank.make_private('{PRIVATE_PREFIX}{tag}')", slot)
        if not self._has(Habit.OVERLAP):
            return
        self._add("rank.step()")
        files = self._name_files(program.layout.value.format(800 + len(program.attempts)))
        for name, slot in files.items():
            self._add(f"rank.begin_slow_write({name!r})", slot)
        has_lost_disk = attempt.stop is Stop.LOST_NODE and not program.storage.is_lasting
        if has_lost_disk or program.declaration is Declaration.MARKER:
            attempt.unfinished.update(files)
        # Two saves can be told apart only if a scan has seen the first one, and another scan a later step.
        self._add_scan()
        self._add("rank.step()")
        self._add_scan()

    def _add_scan(self) -> None:
        self._add("rank.barrier()")
        for slot, _ in self._list_ranks():
            self._add(f"rank.wait_for_scan({self._program.layout.value.format(700 + slot)!r})", slot)
        self._add("rank.barrier()")

    def _add_answers(self) -> None:
        for slot, tag in self._list_ranks() if self._has(Habit.ANSWERS) else ():
            self._add(f"rank.append('answers{tag}.log', 'after save {len(self._program.saves)}')", slot)

    def _name_neighbor_files(self) -> list[str]:
        """Return the files of another experiment. Without a marker, some have the name of a save."""
        program = self._program
        names = ["baseline/model.bin", "notes.txt"]
        if program.declaration is not Declaration.MARKER and program.layout is not Layout.SAME_DIRECTORY:
            entry = program.layout.value.format(900).replace("last", "last-other")
            names.append(f"{entry}/other.pt" if program.layout.has_directories else entry)
        return names

    def _add_training(self, *, is_awaited: bool = False) -> None:
        """Add the steps before a save, and the other files that they write."""
        number = len(self._program.saves) + 1
        # Without steps, a file that stays open cannot be told from a long save, and delays the upload for minutes.
        may_stay_open = self._has(Habit.STEPS) or not is_awaited
        self._add("rank.step()")
        for slot, tag in self._list_ranks():
            line = f"before save {number}"
            if self._has(Habit.LOGS):
                self._add(f"rank.append('train{tag}.log', {line!r})", slot)
            if self._has(Habit.LOGS) and may_stay_open:
                self._add(f"rank.log('events-{len(self._program.attempts)}{tag}.log', {line!r})", slot)
            if self._has(Habit.SQLITE) and may_stay_open:
                self._add(f"rank.insert('study{tag}.db', {line!r}, {self._journal_mode!r})", slot)
            if self._has(Habit.MAPPED) and may_stay_open:
                self._add(f"rank.fill('buffer{tag}.map', {line!r})", slot)
            if self._has(Habit.RESULTS):
                self._add(f"rank.write('samples/{number}{tag}.txt', {line!r})", slot)
                self._add(f"rank.delete('samples/{self._random.randint(0, number - 1)}{tag}.txt')", slot)
        self._add("rank.step()")

    def _add_save(self, attempt: Attempt, *, is_awaited: bool = False, point: Point = Point.AFTER) -> None:
        program = self._program
        number = len(program.saves) + 1
        entry = program.layout.value.format(number)
        files = self._name_files(entry)
        contents = {name: f"<save {number} has written {name}>" for name in files}
        program.saves.append(contents)
        marker = f"{entry}/DONE"
        has_marker = program.declaration is Declaration.MARKER
        if self._has(Habit.BACKGROUND):
            self._add("rank.write('saving.flag', 'in progress')", 0)
        if has_marker and not program.layout.has_new_names:
            self._add(f"rank.delete({marker!r})", 0)
            self._add("rank.barrier()")

        written = len(files)
        if point is Point.IN_FILE:
            written = self._random.randrange(len(files))
        elif point is Point.BETWEEN_FILES:
            written = self._random.randint(1, len(files) if has_marker else max(1, len(files) - 1))
        for name in list(files)[:written]:
            self._add_file(name, contents[name], files[name])
        for name in self._name_neighbor_files() if self._has(Habit.NEIGHBOR) else ():
            self._add(f"rank.wait_for_neighbor({name!r}, '<the neighbor has seen save {number}>')", 0)
        if point is not Point.AFTER:
            if point is Point.IN_FILE:
                name = list(files)[written]
                self._add_file(name, contents[name], files[name], is_cut_off=True)
            lacks_pod = len(set(list(files.values())[:written])) < program.pods
            if has_marker or (program.declaration is Declaration.PATTERN and lacks_pod):
                attempt.unfinished |= {*files, *map(self._name_temporary, files), marker}
            return

        self._add("rank.barrier()")
        if has_marker:
            contents[marker] = f"<save {number} is complete>"
            self._add(f"rank.write({marker!r}, {contents[marker]!r})", 0)
        if is_awaited:
            self._add("rank.mark_oldest_version()")
        self._add_cleanup(number, entry, is_awaited=is_awaited)
        if is_awaited:
            self._add(f"rank.train_until_stored({list(contents.values())[-1]!r})")

    def _name_files(self, entry: str) -> dict[str, int]:
        """Return the rank that writes each file of a save, in the order of writing."""
        files: dict[str, int] = {}
        for slot, tag in self._list_ranks():
            if self._program.layout.has_directories:
                files |= {f"{entry}/model{tag}.pt": slot, f"{entry}/optimizer{tag}.pt": slot}
            else:
                files[entry.replace(".pt", f"{tag}.pt")] = slot
        return files

    def _name_temporary(self, name: str) -> str:
        return f"{name}.tmp"

    def _add_file(self, name: str, text: str, slot: int, *, is_cut_off: bool = False) -> None:
        target = self._name_temporary(name) if self._has(Habit.RENAMES) else name
        self._add(f"rank.begin_write({target!r}, {text!r}, is_background={self._has(Habit.BACKGROUND)})", slot)
        if self._has(Habit.BACKGROUND):
            self._add("rank.step()")
        if is_cut_off:
            return
        self._add(f"rank.finish_write({target!r})", slot)
        if target != name:
            self._add(f"rank.rename({target!r}, {name!r})", slot)
        if self._flip(0.3):
            self._add_pause()

    def _add_cleanup(self, number: int, entry: str, *, is_awaited: bool) -> None:
        """Add what follows a complete save."""
        program = self._program
        if self._has(Habit.BACKGROUND):
            self._add_pause()
            self._add("rank.delete('saving.flag')", 0)
        if self._has(Habit.LINK):
            self._add(f"rank.link('latest', {entry!r})", 0)
        if self._has(Habit.BEST) and self._flip(0.9 if is_awaited else 0.3):  # Early saves are often the best so far.
            self._add(f"rank.write('best.pt', '<the best model is that of save {number}>')", 0)
        if self._has(Habit.ROTATION) and program.layout.has_new_names:
            older = program.layout.value.format(number - self._random.randint(1, 2))
            for slot, tag in self._list_ranks():
                self._add(f"rank.delete({older.replace('.pt', f'{tag}.pt')!r})", slot)
        self._add("rank.barrier()")

    def _add_pause(self) -> None:
        if seconds := self._random.choice(PAUSES_SECONDS):
            self._add(f"rank.pause({seconds})")

    def _add(self, statement: str, slot: int | None = None) -> None:
        """Add a statement for one rank, or for all."""
        if slot is not None and self._program.pods > 1:
            statement = f"if rank.number == {slot}: {statement}"
        self._lines.append("    " * self._depth + statement)

    def _list_ranks(self) -> list[tuple[int, str]]:
        return [(0, ""), (1, SECOND_RANK)][: self._program.pods]

    def _has(self, habit: Habit) -> bool:
        return habit in self._program.habits

    def _flip(self, probability: float) -> bool:
        return self._random.random() < probability
