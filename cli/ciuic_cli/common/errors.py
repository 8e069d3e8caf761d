"""The errors that the CLI reports to the user without a traceback."""


class CliError(Exception):
    """A command failed. The message is shown to the user unchanged."""


class NotFoundError(CliError):
    """The requested Kubernetes object does not exist."""


class ApiUnreachableError(CliError):
    """The API server did not respond, was overloaded or returned a server error. The request can be retried."""


class ApiRejectedError(CliError):
    """The API server rejected the request. `causes` holds the (field, message) pairs from its response."""

    def __init__(self, message: str, causes: tuple[tuple[str, str], ...] = (), code: int = 0) -> None:
        super().__init__(message)
        self.causes = causes
        self.code = code
