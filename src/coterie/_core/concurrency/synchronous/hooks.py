"""The hooks that an app has declared with `App.around_attempt` and `App.start_attributes`."""

import threading
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar, copy_context

_HOOKED_THREAD: ContextVar[int | None] = ContextVar("coterie_hooked_thread", default=None)
"""The thread on which the running code has entered the hooks. Other threads may inherit its context."""


class Hooks:
    """An app's hooks, in the order in which they were declared."""

    def __init__(self) -> None:
        self.around: list[Callable[[], AbstractContextManager[object]]] = []
        """Context managers that wrap each plain function where it runs, and each attempt on the loop."""
        self.suppliers: list[Callable[[], Mapping[str, str]]] = []
        """The functions that supply attributes for the runs that the calling code starts."""
        self.attribute_names: list[str] = []
        """The names of those attributes."""

    def enter(self) -> AbstractContextManager[None]:
        """Enter the hooks in `around`. The caller must have a copy of the context to itself."""
        _HOOKED_THREAD.set(threading.get_ident())
        if not self.around:  # A batch comes here for each input, and a generator is slow to enter.
            return nullcontext()
        return self._enter_each()

    @contextmanager
    def _enter_each(self) -> Generator[None]:
        with ExitStack() as stack:
            for manager in self.around:
                stack.enter_context(manager())
            yield

    def attributes(self) -> Mapping[str, str] | Exception:
        """Return what the `suppliers` supply, or the error that one of them has raised."""
        supplied: dict[str, str] = {}
        try:
            for supply in self.suppliers:
                supplied.update(supply())
        except Exception as error:  # noqa: BLE001 - only a start raises it
            return error
        return supplied


def is_inside_hooks() -> bool:
    """Return whether the running code has already entered the hooks on this thread."""
    return _HOOKED_THREAD.get() == threading.get_ident()


def has_entered_hooks() -> bool:
    """Like `is_inside_hooks`, for any thread."""
    return _HOOKED_THREAD.get() is not None


def keeping_context[T](function: Callable[[], T]) -> Callable[[], T]:
    """Wrap `function` so that the context variables which are set now keep their values when it runs.

    A hook that is entered in between must not replace a tenant that the calling code has chosen.
    """
    chosen = copy_context()

    def call() -> T:
        for variable, value in chosen.items():
            variable.set(value)
        return function()

    return lambda: copy_context().run(call)
