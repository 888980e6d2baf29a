"""Tracks the errors that steps raise in a body, to tell which steps have failed its run. No I/O."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple


class _Failure(NamedTuple):
    error: BaseException
    position: str
    serial: int


class StepFailures:
    """The errors of one body's steps. They are keyed by `id()`, because an exception need not be hashable."""

    def __init__(self) -> None:
        self.cancelled: set[str] = set()
        """The positions of the steps for which a cancellation was raised in place of their outcome."""
        self._failures: dict[int, _Failure] = {}
        self._raised_together: dict[int, Sequence[BaseException]] = {}
        self._cleaned_up: dict[int, BaseException] = {}
        self._before_main_step = 0

    def add(self, error: BaseException, position: str) -> None:
        """Record that the step at `position` raises `error` in the body."""
        self._failures[id(error)] = _Failure(error, position, len(self._failures))

    def add_together(self, errors: Sequence[BaseException]) -> None:
        """Record that the first of `errors` is raised for all of them, as by `gather`."""
        earlier = self._raised_together.get(id(errors[0]), errors[:1])
        self._raised_together[id(errors[0])] = [*earlier, *errors[1:]]

    def add_cleanup(self, error: BaseException) -> None:
        """Record that the body makes a call in an `except` or `finally` block for `error`."""
        self._cleaned_up[id(error)] = error

    def add_main_step(self) -> None:
        """Record that the body's main task begins a step, which may be its reaction to any error so far."""
        self._before_main_step = len(self._failures)

    def errors(self) -> list[BaseException]:
        """Return the errors that steps have raised in the body."""
        return [failure.error for failure in self._failures.values()]

    def position_of(self, error: BaseException) -> str:
        """Return the position of the step that has raised `error` itself, or an empty string."""
        failure = self._failures.get(id(error))
        if failure is None:
            return ""
        return failure.position

    def is_from_a_step(self, error: BaseException) -> bool:
        """Return whether a step raised `error`, or raised the error that `error` was raised `from`."""
        return id(error) in self._failures or id(error.__cause__) in self._failures

    def positions_behind(self, error: BaseException) -> set[str]:
        """Return the positions of the steps whose errors have led to `error`."""
        return {self.position_of(each) for each in self._behind(error)} - {""}

    def has_cleaned_up_after(self, error: BaseException) -> bool:
        """Return whether the body may have made a call because of `error`, or because of a cancellation."""
        if any(not isinstance(each, Exception) for each in self._cleaned_up.values()):
            return True
        for each in self._behind(error):
            failure = self._failures.get(id(each))
            if id(each) in self._cleaned_up or (failure and failure.serial < self._before_main_step):
                return True
        return False

    def _behind(self, error: BaseException) -> Iterator[BaseException]:
        """Yield `error` and the errors that have led to it, as far back as the steps that raised them."""
        pending = [error]
        seen = set()
        while pending:
            error = pending.pop()
            if id(error) not in seen:
                seen.add(id(error))
                yield error
                pending += self._raised_together.get(id(error), ())
                pending += self._origins_of(error)

    def _origins_of(self, error: BaseException) -> Iterable[BaseException]:
        if id(error) in self._failures:
            return ()
        if isinstance(error, BaseExceptionGroup):
            return error.exceptions
        origin = error.__cause__ or error.__context__
        if origin is None:
            return ()
        return (origin,)
