"""The rate limiter of all programs."""

import time
from collections.abc import Callable


class TokenBucket:
    """A rate limiter that is charged after the work is done, so its balance can become negative."""

    def __init__(self, per_second: float, burst: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._per_second = per_second
        self._burst = burst
        self._clock = clock
        self._full_at = clock()

    def consume(self, tokens: float = 1.0) -> None:
        """Remove tokens from the bucket. A negative number returns them."""
        self._full_at = max(self._full_at, self._clock()) + tokens / self._per_second

    def is_full(self) -> bool:
        return self._full_at <= self._clock()

    def delay_seconds(self) -> float:
        """Return the time until one token is available, or 0 if one is available now."""
        return max(0.0, self._full_at - self._clock() - (self._burst - 1) / self._per_second)
