"""Keeps what a training changes beside the framework's state, and puts it back in a resume that the job injects.

That is `requires_grad`, the script's own callbacks, the attributes that its module adds, and the settings of its
datasets. Weights also count in a library's callback, and in the variables that a callback names in each step, because
an average is often kept there.

Lifecycle
---------
1. `read` gets the state of the checkpoint, if the stage resumes.
2. `begin` describes the objects once the start-of-training hooks have ended.
3. `put_back` changes them as the earlier attempts had.
4. `write` takes the state for a save. A tensor that rank 0 has too is stored only there. `state_storage.py` says where.

Weights that have changed and cannot be put back leave a mark, for which later attempts do not resume the script.
"""

from __future__ import annotations

import inspect
import math
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from ..checkpoints import checkpoints
from ..observations.findings import CauseAndRemedy
from ..patching import guarded, log
from ..requested_saves.save_hooks import find_user_code, list_methods
from ..resume.clocks import Moment
from ..resume.data_state import Attribute, DataState
from ..resume.mailbox import Mailbox
from ..resume.object_state import (
    Node,
    NotRestorableError,
    Scanner,
    Variables,
    compute_patch,
    list_tensors,
    plan_changes,
)
from ..resume.own_code import is_own_class
from ..resume.state_digest import read_shape
from . import state_storage

MIN_COPIED_FRACTION = 0.5
"""An average may leave out some of the trained parameters."""
WRITE_TIMEOUT_SECONDS = 300.0
"""How long a rank with tensors waits for rank 0, which first writes the model. It then stores them itself."""


class Conventions(NamedTuple):
    """The names of the methods of a framework's callbacks."""

    step_methods: tuple[str, ...]
    state_method: str
    """Its result is saved and restored by the framework."""
    save_method: str
    """In it, a callback may save weights by itself."""


@dataclass
class _Subject:
    """An object that is restored whole or not at all."""

    name: str
    target: Any
    is_own: bool = True
    """Whether it is the script's. Otherwise, it matters only if weights have changed in it."""
    variables: Variables | None = None
    is_in_each_step: bool = False
    saves_itself: bool = False
    initial: list[Node] = field(default_factory=list)
    """The trees of the target and the variables when the training began."""
    early_tensors: dict[str, str] = field(default_factory=dict)
    """The layout for the mark of each tensor that it had until the end of the first step."""
    restored: Sequence[Any] = (None, None)
    obstacle: str = ""
    """Why a resume has left it as it was. Its changes since then are only a part of its history."""

    @property
    def roots(self) -> list[Any]:
        return [self.target, self.variables or Variables(())]


class ScriptState:
    """The state of the script's objects during one stage."""

    def __init__(
        self, conventions: Conventions, world_size: int, list_data: Callable[[], Iterable[tuple[str, Any]]]
    ) -> None:
        """`list_data` returns the datasets and the data module that exist so far, each with a lasting name."""
        self._conventions = conventions
        self._mailbox = Mailbox(world_size)
        self.data = DataState(list_data)
        self._began_at = time.monotonic()
        self._earlier_seconds = 0.0
        """How long the earlier attempts have trained."""
        self._model: Any = None
        self._foreign: list[object] = []
        self._subjects: list[_Subject] = []
        self._initial_trainable: dict[str, bool] | None = None
        self._saved: dict[str, Any] | None = None
        """The loaded state, until it is put back."""
        self.entries: Mapping[str, Any] = {}
        """What the adapter had passed to `write`, and the `world_size` of that time."""
        self._has_stepped = False
        self._saved_bytes = 0

    # --- The beginning of a stage ---

    @guarded
    def find_obstacle(self, callbacks: Iterable[object]) -> CauseAndRemedy | None:
        """Return why the script must not be resumed, if an earlier attempt has changed weights that no save has."""
        for subject in self._list_callbacks(callbacks):
            if _prevents_resume(subject) and _to_mark(subject) in checkpoints.record.briefing.marks:
                return self._describe_loss(subject)
        return None

    @guarded
    def begin(self, model: Any, callbacks: Sequence[object], foreign: Iterable[object]) -> None:
        """Describe the objects as the training finds them. `foreign` has those of the framework."""
        self._model = model
        self._foreign = [*foreign, *callbacks]
        self._initial_trainable = self._read_trainable()
        subjects = list(self._list_callbacks(callbacks))
        if any(is_own_class(base) for module in model.modules() for base in type(module).__mro__):
            subjects.append(_Subject(f"module {type(model).__name__}", model))
        scanner = Scanner(model, self._foreign)
        self._subjects = []
        for subject in subjects:
            if initial := _scan(scanner, subject):
                subject.initial = initial
                subject.early_tensors = _list_layouts(initial)
                self._subjects.append(subject)
        self.data.follow()

    @guarded
    def end_step(self) -> None:
        """Note the tensors after the first step, so that a teacher which is loaded late does not count as a change."""
        if self._has_stepped or self._model is None:
            return
        self._has_stepped = True
        scanner = Scanner(self._model, self._foreign)
        for subject in self._subjects:
            trees = _scan(scanner, subject) or ()
            new = (node for tree in trees for node in list_tensors(tree) if node.mark not in subject.early_tensors)
            self._saved_bytes += sum(node.detail.reference().nbytes for node in new)
            subject.early_tensors.update(_list_layouts(trees))

    def _list_callbacks(self, callbacks: Iterable[object]) -> Iterator[_Subject]:
        counts: Counter[str] = Counter()
        for callback in callbacks:
            name = type(callback).__name__
            counts[name] += 1
            if find_user_code(list_methods([callback], self._conventions.state_method)):
                continue
            methods = list_methods([callback], *self._conventions.step_methods)
            own = [inspect.unwrap(item) for item in methods if inspect.isfunction(item) and find_user_code([item])]
            yield _Subject(
                f"callback {name}" if counts[name] == 1 else f"callback {name} ({counts[name]})",
                callback,
                is_own_class(type(callback)),
                Variables(filter(inspect.isfunction, own)),
                is_in_each_step=bool(own),
                saves_itself=bool(find_user_code(list_methods([callback], self._conventions.save_method))),
            )

    def _read_trainable(self) -> dict[str, bool]:
        return {name: parameter.requires_grad for name, parameter in self._model.named_parameters()}

    # --- Saving ---

    def estimate_bytes(self) -> int:
        """Return the size of the tensors in this rank's last save, or else of those that the first step has changed."""
        return self._saved_bytes

    def write(self, directory: Path, step: int, **entries: object) -> None:
        """Add this rank's file, with these further entries, to the directory of an automatic save."""
        state_storage.write_into(directory, self._mailbox.rank, {**self._take(step, WRITE_TIMEOUT_SECONDS), **entries})

    @guarded
    def write_apart(self, step: int, *, is_alone: bool = False, **entries: object) -> None:
        """Do the same for a save of the script, which neither gets this file nor fails because of it.

        Pass `is_alone` if the other ranks may not come.
        """
        try:
            state = self._take(step, 0 if is_alone else WRITE_TIMEOUT_SECONDS)
            state_storage.write_apart(step, self._mailbox.rank, {**state, **entries})
        except Exception:
            checkpoints.warn(
                "A rank could not save the state of the script's callbacks and module, so a restart needs an older"
                " checkpoint.",
                "Let all ranks take part in each save, and look for an error in the log.",
            )
            raise

    def _take(self, step: int, timeout_seconds: float) -> dict[str, Any]:
        """Return this rank's state, without the tensors that it leaves to rank 0."""
        mailbox = self._mailbox
        mailbox.begin_round(step)
        now = Moment.read(time.monotonic() - self._began_at + self._earlier_seconds)
        values, lost = self.data.compare()
        taken = []
        if self._subjects:
            scanner = Scanner(self._model, self._foreign)
            taken = [(subject, *self._compare(scanner, subject, now, lost)) for subject in self._subjects]
        marks = {mark for _, _, tensors in taken for mark in tensors}
        first_marks: set[str] = set()
        if not mailbox.rank:
            for rank in range(1, mailbox.world_size):
                mailbox.send(rank, "\n".join(marks).encode())
        elif data := mailbox.receive(0, time.monotonic() + (timeout_seconds if marks else 0)):
            first_marks = set(data.decode().split("\n"))

        objects = {}
        kept: dict[str, Any] = {}
        for subject, entry, tensors in taken:
            if entry["obstacle"] and entry["has_weights"]:
                self._report_loss(subject)
            if subject.is_own or entry["has_weights"]:
                objects[subject.name] = entry
            kept.update((mark, _detach(tensor)) for mark, tensor in tensors.items() if mark not in first_marks)
        self._saved_bytes = sum(tensor.nbytes for tensor in kept.values())
        trainable = None if self._model is None else self._read_trainable()
        unrestored = (type(subject.target) for subject, entry, _ in taken if entry["obstacle"])
        return {
            "world_size": mailbox.world_size,
            "age_seconds": now.age_seconds,
            "objects": objects,
            "data": self.data.select(values, unrestored),
            "trainable": None if trainable == self._initial_trainable else trainable,
            "tensors": kept,
        }

    def _compare(
        self, scanner: Scanner, subject: _Subject, now: Moment, lost: Sequence[Attribute]
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the entry of an object in a save, and the tensors that it refers to.

        `lost` has the changed attributes of datasets that cannot be put back.
        """
        patches: list[Any] = [None, None]
        tensors: dict[str, Any] = {}
        obstacle = subject.obstacle
        has_weights = False
        trees = _scan(scanner, subject)
        if trees is None:
            obstacle = "it could not be read"
        now = now.for_classes(scanner.classes)
        weights = [self._has_changed_weights(subject, tree) for tree in trees or ()]
        for index, (old, new, earlier) in enumerate(zip(subject.initial, trees or (), subject.restored)):
            has_weights = has_weights or weights[index]
            # Other variables are the script's, and a library restores its callbacks as far as it wants to.
            is_needed = weights[index] or earlier or (index == 0 and (subject.is_own or any(weights)))
            if is_needed and not obstacle:
                try:
                    patches[index] = compute_patch(old, new, earlier, now, tensors)
                except NotRestorableError as error:
                    obstacle = f"{_to_path(error)} has changed, and is not just a number, a text or a tensor"
        has_weights = has_weights or (not subject.is_own and any(subject.restored))
        if any(patches) and not has_weights and not obstacle:
            name = next((item.name for item in lost if item.is_set_by(type(subject.target))), None)
            obstacle = f"it sets {name} in a dataset, which cannot be put back" if name else ""
        if obstacle:
            return {"patches": [None, None], "obstacle": obstacle, "has_weights": has_weights, "constants": 0}, {}
        constants = self._digest_constant_weights(subject, patches)
        return {"patches": patches, "obstacle": "", "has_weights": has_weights, "constants": constants}, tensors

    def _has_changed_weights(self, subject: _Subject, tree: Node) -> bool:
        changed = [node for node in list_tensors(tree) if node.mark not in subject.early_tensors]
        layouts = set(subject.early_tensors.values())  # A parameter in another layout was only cast or gathered.
        has_trained = any(node.detail.is_parameter and node.detail.layout in layouts for node in changed)
        return has_trained or self._is_copy(changed)

    def _is_copy(self, tensors: Sequence[Node]) -> bool:
        """Return whether tensors have the shapes of the trained parameters, or one has all of their elements."""
        if not tensors:
            return False
        shapes = Counter(node.detail.shape for node in tensors)
        trained = Counter(read_shape(parameter) for parameter in self._model.parameters() if parameter.requires_grad)
        size = sum(map(math.prod, trained.elements()))
        copied = sum(map(math.prod, (trained & shapes).elements()))
        return size > 1 and ((size,) in shapes or copied >= MIN_COPIED_FRACTION * size)

    def _digest_constant_weights(self, subject: _Subject, patches: Sequence[Any]) -> int:
        """Return a checksum of the copy of the weights in an object that the patches leave alone, or 0 without one."""
        kept = [node for tree, patch in zip(subject.initial, patches) for node in list_tensors(tree, patch)]
        return zlib.crc32("".join(sorted(node.mark for node in kept)).encode()) if self._is_copy(kept) else 0

    def _report_loss(self, subject: _Subject) -> None:
        if _prevents_resume(subject):
            checkpoints.stages.add_mark(_to_mark(subject))
            checkpoints.stages.rule_out_resume()
        if not subject.saves_itself:
            checkpoints.warn(*self._describe_loss(subject), affects_resume=True)

    def _describe_loss(self, subject: _Subject) -> CauseAndRemedy:
        effect = "a restart loses all steps" if _prevents_resume(subject) else "a resume loses these changes"
        return (
            f"The {subject.name} changes weights of its own that the job cannot put back, so {effect}.",
            "Create them unsharded before the first step, and change only numbers, texts and tensors beside them."
            f" Or save them in {self._conventions.save_method}, and load them yourself.",
        )

    # --- Resuming ---

    def read(self, checkpoint: Path, step: int, embedded: Mapping[int, Any] | None = None) -> None:
        """Keep this rank's state at a checkpoint. With another number of ranks, each gets that of rank 0.

        Raises an error if the job resumes the script and the state is missing. See `state_storage.read`.
        """
        mailbox = self._mailbox
        states = state_storage.read(checkpoint, step, mailbox.rank, mailbox.world_size, embedded)
        if not states:
            return
        self._saved = {**states[-1], "tensors": {**states[0]["tensors"], **states[-1]["tensors"]}}
        self.entries = {key: value for key, value in self._saved.items() if key not in ("objects", "tensors")}
        self._earlier_seconds = self._saved.get("age_seconds", 0)
        if checkpoints.resume.injected:
            self.data.saved = self._saved.get("data", {})

    @guarded
    def put_back(self, *, is_final: bool = True) -> None:
        """Apply the loaded state, if there is one. Unless this is final, the next call applies it again."""
        saved = self._saved
        if saved is None or self._model is None:
            return
        if is_final:
            self._saved = None
        subjects = [subject for subject in self._subjects if subject.name in saved["objects"]]
        if checkpoints.resume.injected is None:
            for subject in subjects:
                if saved["objects"][subject.name]["has_weights"] and not subject.saves_itself:
                    checkpoints.warn(
                        f"The script resumes by itself, so the {subject.name} loses the weights that it had changed.",
                        "Leave the resume to the job, or save and load these weights yourself.",
                        affects_resume=True,
                    )
            return
        if saved["trainable"] is not None:
            self._initial_trainable = None
            for name, parameter in self._model.named_parameters():
                parameter.requires_grad_(saved["trainable"].get(name, parameter.requires_grad))
        self.data.put_back()
        now = Moment.read(time.monotonic() - self._began_at)
        scanner = Scanner(self._model, self._foreign)
        for subject in subjects:
            entry = saved["objects"][subject.name]
            subject.obstacle = entry["obstacle"] or _apply(scanner, subject, entry["patches"], saved["tensors"], now)
            if is_final:
                self._report_outcome(subject, entry)

    def _report_outcome(self, subject: _Subject, entry: Mapping[str, Any]) -> None:
        if not self._mailbox.rank and (subject.obstacle or any(entry["patches"])):
            outcome = f"left {subject.name} as the script made it, because {subject.obstacle}"
            log(outcome if subject.obstacle else f"restored {subject.name}")
        if subject.saves_itself:
            return
        if subject.obstacle:
            has_lost_weights = entry["has_weights"] and not entry["obstacle"]  # Otherwise, the save has warned.
        else:
            has_lost_weights = entry["constants"] not in (0, self._digest_constant_weights(subject, entry["patches"]))
        if has_lost_weights:
            checkpoints.warn(
                f"The {subject.name} has other weights of its own than before the restart.",
                "Create them in the same way at each start, before the training begins.",
                affects_resume=True,
            )


@guarded
def _scan(scanner: Scanner, subject: _Subject) -> list[Node]:
    """Return the trees of an object and its variables. The object comes last, so that the scanner has its classes."""
    pairs = list(zip(subject.roots, subject.initial or (None, None)))
    return [scanner.scan(root, initial) for root, initial in reversed(pairs)][::-1]


def _apply(scanner: Scanner, subject: _Subject, patches: Sequence[Any], tensors: Mapping[str, Any], now: Moment) -> str:
    """Apply the patches of an object and its variables. Returns why nothing was applied, or an empty string."""
    changes: list[Callable[[], object]] = []
    try:
        for root, patch in zip(subject.roots, patches):
            plan_changes(scanner, root, patch, tensors, now, changes)
    except NotRestorableError as error:
        return f"{_to_path(error)} no longer fits what was saved"
    except (KeyError, RuntimeError, TypeError) as error:  # A file is missing, or a device is full.
        return f"its state could not be loaded: {error!r:.200}"
    for change in changes:
        change()
    subject.restored = patches
    return ""


def _list_layouts(trees: Iterable[Node]) -> dict[str, str]:
    return {node.mark: node.detail.layout for tree in trees for node in list_tensors(tree)}


def _detach(tensor: Any) -> Any:
    """Return a tensor for `torch.save`, which would write the whole storage of a view."""
    plain = tensor.detach()
    return plain.clone() if plain.untyped_storage().nbytes() != plain.nbytes else plain


def _prevents_resume(subject: _Subject) -> bool:
    return subject.is_in_each_step and not subject.saves_itself


def _to_mark(subject: _Subject) -> str:
    return f"holds-weights/{zlib.crc32(type(subject.target).__name__.encode())}"


def _to_path(error: NotRestorableError) -> str:
    return ".".join(map(str, error.args))[:100] or "it"
