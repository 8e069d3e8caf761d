"""The plan of the paired run, in which a DeepSeekJob and its bare copy take turns on one host.

The host's speed drifts by more than a step costs under DeepSeekJob. So in a quiet turn, both jobs train, and each
computes while the other one sleeps. In a turn with a save, only the saving job trains, so that all work behind the
save delays its own steps. A round has one turn for each kind of save, and a quiet turn on either side.

The script imports this module, so it needs only the standard library.
"""

import enum
from typing import NamedTuple


class Kind(enum.StrEnum):
    QUIET = "quiet"
    BARE_SAVE = "the bare copy's save"
    OWN_SAVE = "the script's save"
    AUTOMATIC_SAVE = "an automatic save"


class Turn(NamedTuple):
    kind: Kind
    steps: range
    """The numbers of one job's steps. A save follows the first one. The range is empty if the job waits."""


class Rounds(NamedTuple):
    rounds: int
    quiet_steps: int
    saving_steps: int
    """The length of a turn with a save. The upload or the copy to the peer must end within it."""

    def list_turns(self, *, is_bare: bool) -> list[Turn]:
        """Return the turns of the run with the steps of one job. Both jobs have the same kinds in the same order."""
        lengths = {
            Kind.BARE_SAVE: self.saving_steps if is_bare else 0,
            Kind.OWN_SAVE: 0 if is_bare else self.saving_steps,
            Kind.AUTOMATIC_SAVE: 0 if is_bare else self.saving_steps,
            Kind.QUIET: self.quiet_steps,
        }
        turns = []
        first = 1
        for kind in [Kind.QUIET, *list(lengths) * self.rounds]:
            turns.append(Turn(kind, range(first, first + lengths[kind])))
            first += lengths[kind]
        return turns
