"""The errors of the client. The plugin prints them without a traceback."""


class ClientError(Exception):
    """The base class of all errors of the client. It is also raised itself, for example for an invalid task.

    The message gives the cause and the remedy, and names a setting by its option in `kubectl deepseek`. It is meant for
    people and may change, so catch a subclass instead of comparing the text.
    """


class NotFoundError(ClientError):
    """The job, its run in the store, or another object that the call needs does not exist."""


class ApiUnreachableError(ClientError):
    """The API server did not respond, was overloaded or returned a server error.

    The call can be retried. A request that changes something may have had its effect, so look for the job before you
    repeat `Client.run`.
    """


class ApiRejectedError(ClientError):
    """The API server has rejected the request, for example because you lack a permission. A retry does not help."""

    def __init__(self, message: str, causes: tuple[tuple[str, str], ...] = (), code: int = 0) -> None:
        super().__init__(message)
        self.causes = causes
        """The invalid fields that the response names, as pairs of a field's path and a message."""
        self.code = code
        """The HTTP status, such as 403 for a missing permission, or 0 if it is unknown."""


class WaitTimeoutError(ClientError):
    """`Job.wait` or `Job.poll` has reached its time limit. The job is not affected, so you can wait again."""
