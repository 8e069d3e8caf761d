"""The error type of the commands that select, copy or export a checkpoint."""


class ExportError(Exception):
    """A command failed. The message tells the user what is wrong and how to fix it."""
