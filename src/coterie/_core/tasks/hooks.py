"""Carries the application's context, such as a tenant, from the code that starts a run to its attempts."""

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

from msgspec.structs import replace

from ..concurrency.synchronous import Presence, is_async
from ..concurrency.synchronous.portal import waiting_thread
from ..errors import InvalidArgument, InvalidConfiguration
from ..kernel.declarations import Declarations
from ..ports.context import CURRENT, RunInfo
from ..runs.options import MAX_ATTRIBUTES, check_attributes
from ..runs.ready_queues import EXTERNAL
from ..runs.starting import Start

_Supplier = Callable[[], Mapping[str, str | None]]


class ContextDeclarations(Declarations):
    """The part of `App` that declares hooks for the application's own context."""

    def start_attributes[S: _Supplier](self, *names: str) -> Callable[[S], S]:
        """Declare a function whose result is added to the attributes of every run that this app starts.

            @app.start_attributes("tenant")
            def current_context() -> dict[str, str | None]:
                return {"tenant": tenant.get(None)}

        The function sees the context variables of the starter, and with `.sync` runs on its thread. It must
        be quick, because any use of `.sync` calls it. If it raises, the start fails. A task or a step passes
        its own values on to the runs that it starts, unless the function or `options(attributes=...)` gives
        others.

        Args:
            names: The attributes that the function may return. A value has up to 100 printable bytes. None
                or "" leaves the attribute out. Values are stored unencrypted.
        """
        hooks = self._presence.hooks
        declared = (*hooks.attribute_names, *names)
        if not names or not all(type(name) is str and name.isidentifier() for name in names):
            raise InvalidConfiguration(
                f"start_attributes needs the names of the attributes, got {names!r:.60}",
                hint='write @app.start_attributes("tenant")',
            )
        if len(set(declared)) != len(declared) or len(declared) > MAX_ATTRIBUTES:
            raise InvalidConfiguration(
                f"an app may declare up to {MAX_ATTRIBUTES} different attributes, got {', '.join(declared)}"
            )

        def declare(function: S) -> S:
            _check_plain("start_attributes", function)
            hooks.attribute_names.extend(names)
            hooks.suppliers.append(partial(_supplied, function, names))
            return function

        return declare

    def around_attempt[H: Callable[[RunInfo | None], Iterator[object] | AbstractContextManager[object]]](
        self, hook: H, /
    ) -> H:
        """Declare a generator that wraps every attempt of a task, a step, an undo or a handler.

            @app.around_attempt
            def restore_context(run: RunInfo | None) -> Iterator[None]:
                tenant.set(run.attributes.get("tenant") if run else None)
                yield

        The hook runs once, where your function does: on the event loop, on its thread, or in its worker
        process. It also wraps any other plain `def` that Coterie calls on a thread, such as a service's
        method. `run` is None outside a run. Context variables that the hook sets end with the attempt.

        If the hook raises, the attempt fails, unless it is a transaction that has committed. The hook sees
        the function's error, but cannot suppress it. It may also be a function that returns a context
        manager. The hook that is declared first is outermost.
        """
        _check_plain("around_attempt", hook)
        manager: Any = hook
        if inspect.isgeneratorfunction(hook):
            manager = contextmanager(hook)
        self._presence.hooks.around.append(partial(_Around, manager))
        return hook


def _check_plain(decorator: str, function: Callable[..., object]) -> None:
    if is_async(function) or inspect.isasyncgenfunction(inspect.unwrap(function)):
        raise InvalidConfiguration(
            f"the function of {decorator} must not be async", hint="it also runs on threads, so use `def`"
        )


class _Around:
    """Enters a hook with the current run."""

    def __init__(self, hook: Callable[[RunInfo | None], AbstractContextManager[object]]) -> None:
        self._manager = hook(_current_run())

    def __enter__(self) -> None:
        self._manager.__enter__()

    def __exit__(self, *error: Any) -> None:
        self._manager.__exit__(*error)  # If it suppressed the error, the attempt would succeed.


def _current_run() -> RunInfo | None:
    here = CURRENT.get(None)
    run: RunInfo | None = getattr(here and here.work, "run_info", None)
    return run


def _supplied(function: _Supplier, names: tuple[str, ...]) -> dict[str, str]:
    values: Any = function()
    if not isinstance(values, Mapping) or not set(values).issubset(names):
        raise InvalidArgument(
            f"the function of start_attributes must return a dict of {', '.join(names)}, got {values!r:.80}"
        )
    return {name: value for name, value in values.items() if value is not None and value != ""}


def with_context(presence: Presence, start: Start) -> Start:
    """Add the attributes of `App.start_attributes` to a start. Raises what a hook raises."""
    if start.workflow.pool != EXTERNAL:
        presence.framework.discover()  # A hook may be in a module that this process has yet to import.
    if not presence.hooks.suppliers:
        return start
    thread = waiting_thread()
    supplied = None if thread is None else thread.attributes
    if supplied is None:
        supplied = presence.hooks.attributes()
    if isinstance(supplied, Exception):
        raise supplied
    return _with_attributes(presence, start, supplied)


def with_inherited_context(presence: Presence, start: Start) -> Start:
    """Like `with_context`, for a child run. No code of the application starts it, so no hook is called."""
    if not presence.hooks.suppliers:
        return start
    return _with_attributes(presence, start, {})


def _with_attributes(presence: Presence, start: Start, supplied: Mapping[str, str]) -> Start:
    run = _current_run()
    own = {} if run is None else run.attributes
    inherited = {name: own[name] for name in presence.hooks.attribute_names if name in own}
    attributes = {**inherited, **supplied, **start.options.attributes}
    check_attributes(attributes)
    return replace(start, options=replace(start.options, attributes=attributes), given_options=start.options)
