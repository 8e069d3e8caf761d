"""Observes whether a script depends on the number with which the hook has seeded its generators.

A script that sets its own seed before it draws does not. One that draws first does, whoever seeds the generator later:
the Hugging Face Trainer sets a seed only after the script has created its model, and a script may draw its own seed.

The state of a generator shows a draw. Libraries use `random` for identifiers, even while they are imported, so there
only the script's own calls count.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType

from ..patching import before_call, is_compiling

RANDOM_FUNCTIONS = (
    "random",
    "uniform",
    "randint",
    "randrange",
    "getrandbits",
    "choice",
    "choices",
    "sample",
    "shuffle",
)


class Draws:
    """The global generators that have the hook's `number`, by the name of their module."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._first_states: dict[str, object] = {}
        """The states of the generators that nobody has seeded again."""
        self._has_drawn = False

    def watch(self, name: str) -> None:
        """Begin to observe a generator that the hook has seeded."""
        self._first_states[name] = _read_state(name)
        _observe(name, "manual_seed" if name == "torch" else "seed", lambda: self._note_seed(name))
        if name == "random":
            for function in RANDOM_FUNCTIONS:
                _observe(name, function, self._note_call)

    def uses_number(self) -> bool:
        """Return whether the script has drawn from the number, or would take its shuffles and its dropout from it."""
        return self._has_drawn or self._has_number("torch") or self._has_advanced("numpy.random")

    def _note_seed(self, name: str) -> None:
        self._has_drawn = self._has_drawn or self._has_advanced(name)
        self._first_states.pop(name, None)

    def _note_call(self) -> None:
        if not self._has_drawn and self._has_number("random") and not is_compiling():
            self._has_drawn = _is_called_by_script()

    def _has_number(self, name: str) -> bool:
        # PyTorch has more ways to set a seed, and shows the result of all of them.
        return name in self._first_states and (name != "torch" or sys.modules[name].initial_seed() == self._number)

    def _has_advanced(self, name: str) -> bool:
        return self._has_number(name) and _read_state(name) != self._first_states[name]


def _observe(name: str, function: str, callback: Callable[[], None]) -> None:
    before_call(sys.modules[name], function, lambda *_args, **_kwargs: callback())
    wrapper = getattr(sys.modules[name], function)
    wrapper.__module__, wrapper.__qualname__ = name, function  # A script may pickle it for its workers.


def _read_state(name: str) -> object:
    if name == "torch":
        return sys.modules[name].default_generator.get_state().tolist()
    if name == "numpy.random":
        import pickle  # NumPy has imported it. The state contains an array, which `!=` cannot compare.

        return pickle.dumps(sys.modules[name].get_state(legacy=False))
    return None


def _is_called_by_script() -> bool:
    from ..installed_files import is_installed

    frame: FrameType | None = sys._getframe()
    while frame is not None and str(frame.f_globals.get("__name__")).startswith("ciuic.hook."):
        frame = frame.f_back
    if frame is None:
        return False
    return frame.f_globals.get("__name__") == "__main__" or not is_installed(frame.f_code.co_filename)
