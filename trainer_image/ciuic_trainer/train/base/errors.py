"""What stops a rank with one sentence instead of a traceback. Caught in __main__ only."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:  # the image makes its example data before it has the rest of our code
    from ciuic_api.wire.messages import Rollback


class TrainerError(Exception):
    """The sentence names what is wrong and what to change."""


class ConfigurationError(TrainerError):
    """Configuration, data and accelerator do not fit together."""


class RestoreError(TrainerError):
    """The checkpoint is not of this rank, world, model or data, or did not come back whole."""


class DamagedError(RestoreError):
    """This rank's part of the checkpoint did not come back as it was saved."""


class PeerDamagedError(RestoreError):
    """This rank's checkpoint shard is intact, but the shard of another rank is damaged."""


class DivergedError(TrainerError):
    """The model's numbers went wrong, and skipping steps does not help."""

    def __init__(self, message: str, asks: "Rollback") -> None:
        super().__init__(message)
        self.asks = asks


class DisagreementError(TrainerError):
    """Ranks hold different values of something that they must hold alike."""
