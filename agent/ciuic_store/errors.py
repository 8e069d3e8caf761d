"""The error type of the import and export commands."""


class ExportError(Exception):
    """An import or export failed. The message tells the user what is wrong and how to fix it."""
