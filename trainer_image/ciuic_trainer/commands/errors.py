"""What ends an export with one sentence. Caught in __main__ only."""


class ExportError(Exception):
    """The sentence names what is wrong and what to change."""
