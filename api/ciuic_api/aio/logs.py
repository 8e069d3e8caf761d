"""Logs a recurring problem once, so that a retry loop does not flood the log."""

import logging
from collections.abc import Hashable


class OnceLogger:
    """Logs each distinct message once until `reset` is called. It remembers the latest `capacity` messages."""

    def __init__(self, logger: logging.Logger, capacity: int = 64) -> None:
        self._logger = logger
        self._capacity = capacity
        self._logged: dict[Hashable, None] = {}

    def log(
        self, message: str, *, level: int = logging.WARNING, key: Hashable = None, bug: BaseException | None = None
    ) -> None:
        """Log a message unless it has been logged already.

        `key` identifies the problem if the text varies, for example by naming an object. Pass an unexpected exception
        as `bug` to log an error with its traceback.
        """
        key = message if key is None else key
        is_repeat = key in self._logged
        self._logged.pop(key, None)
        self._logged[key] = None
        if len(self._logged) > self._capacity:
            del self._logged[next(iter(self._logged))]
        if not is_repeat:
            self._logger.log(level if bug is None else logging.ERROR, "%s", message, exc_info=bug)

    def reset(self, recovery_message: str | None = None) -> None:
        """Note that the problem has ended, so that its return is logged.

        If anything was logged, also log the recovery.
        """
        if self._logged and recovery_message is not None:
            self._logger.info("%s", recovery_message)
        self._logged.clear()
