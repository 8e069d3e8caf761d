"""Hints and warnings for the user. They go to the logger `deepseekjob`, and the plugin prints them to standard error.

They often quote a job, whose text must not give commands to a terminal.
"""

import logging
from collections.abc import Sequence

from ciuic_api.terminal import remove_controls

logger = logging.getLogger("deepseekjob")


def report_hint(text: str) -> None:
    logger.info("%s", remove_controls(text))


def report_warning(text: str) -> None:
    logger.warning("%s", remove_controls(text))


def format_names(names: Sequence[str], limit: int = 5) -> str:
    """Join the first `limit` names and count the others, as in "a, b and 3 more"."""
    if len(names) <= limit:
        return ", ".join(names)
    return f"{', '.join(names[:limit])} and {len(names) - limit:,} more"
