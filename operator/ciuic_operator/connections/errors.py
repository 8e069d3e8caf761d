"""The operator raises these errors for failed Kubernetes API calls and leader election, in place of client library
errors."""


class OperatorError(Exception):
    """This is the base class of all expected operator errors."""


class KubeError(OperatorError):
    """An API server request failed. The message includes the request and the server's response."""

    def __init__(self, message: str, server_message: str = "") -> None:
        super().__init__(message)
        self.server_message = server_message
        """The API server's own error message is suitable for users. It is empty if the server did not respond."""


class NotFound(KubeError):
    """The requested Kubernetes object does not exist (HTTP 404)."""


class Conflict(KubeError):
    """A resourceVersion or UID precondition failed because another client changed the object."""


class AlreadyExists(KubeError):
    """A Kubernetes object with the same name already exists (HTTP 409)."""


class Invalid(KubeError):
    """The API server rejected the object as invalid (HTTP 400 or 422)."""


class Forbidden(KubeError):
    """The request was denied by authentication, RBAC, a quota or an admission policy (HTTP 401 or 403)."""


class Gone(KubeError):
    """The requested resourceVersion has expired (HTTP 410), so the client must list the objects again."""


class ResponseTooLarge(KubeError):
    """The response exceeded the size limit of its request, and was not read to the end."""


class Unavailable(KubeError):
    """The API server did not respond, or returned HTTP 5xx or 429. The request can be retried."""

    def __init__(self, message: str, server_message: str = "", retry_after: float = 0.0) -> None:
        super().__init__(message, server_message)
        self.retry_after = retry_after


class RequestTimeout(Unavailable):
    """The API server accepted the connection but did not respond before the timeout."""


class WatchTimeout(Unavailable):
    """A watch received no data before the timeout. Either the connection is dead or no object changed."""


class LeaseLost(OperatorError):
    """This process does not hold the leader election Lease, so a write was not sent.

    It may hold the Lease again later.
    """


class LeaseRefused(OperatorError):
    """A running operator from another Helm release holds the leader election Lease."""
