"""The internal exceptions with which a node stops working on a run that has not ended."""


class MustPark(BaseException):
    """Parks the run, because a person must intervene. The message says why, and what to do.

    This class is not an `Exception`, so `except Exception` in a body cannot swallow it.
    """


class AwaitsFix(MustPark):
    """Parks a run whose body has failed, instead of undoing it. See `RunOutcome.failed_calls`."""

    def __init__(self, message: str, failed_calls: tuple[str, ...], error_type: str) -> None:
        super().__init__(message)
        self.error_type: str = error_type
        self.failed_calls: tuple[str, ...] = failed_calls


class RunSuspended(Exception):
    """Raised to stop working on a run here. The run continues later, or on another node."""
