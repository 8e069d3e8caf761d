"""The error that ends the preparation of a project."""


class PreparationError(Exception):
    """The pod cannot get the job's code or packages. `cause` and `remedy` are full sentences."""

    def __init__(self, cause: str, remedy: str, *, is_permanent: bool = True) -> None:
        """An error is permanent unless a server or the network caused it, or the same step has worked before in any
        pod."""
        super().__init__(f"{cause} {remedy}")
        self.cause = cause
        self.remedy = remedy
        self.is_permanent = is_permanent
