"""The internal exceptions with which a node stops working on a run that has not ended."""

__all__ = ["MustPark", "RunSuspended"]


class MustPark(BaseException):
    """Parks the run, because a person must intervene. The message says why, and what to do.

    This class is not an `Exception`, so `except Exception` in a body cannot swallow it.
    """


class RunSuspended(Exception):
    """Raised to stop working on a run here. The run continues later, or on another node."""
