"""Fails a simulation if an unexpected exception escapes from the program's code.

Coterie's errors, the errors that the app declares, and errors that an injected fault explains are expected.
An observer sees the exceptions of code that Coterie runs. Other exceptions are found in the log records of
the caller, such as a web server, and in tasks and threads whose results are never retrieved.
"""

import asyncio
import errno
import gc
import logging
import threading
import traceback
from collections.abc import Awaitable, Callable, Generator
from contextlib import closing, contextmanager

from coterie._core.effects import is_outage
from coterie._core.kernel.operations import Observer, Operation
from coterie._core.node import App
from coterie._core.sql.connector import DriverErrorKind, classify_error
from coterie._core.telemetry.logs import exception_of
from coterie.errors import CoterieError, InvalidArgument

from ....declarations import SimulationDeclarations
from ...errors import is_own, without_simulator
from ...host.patches import Patches
from ...host.process import Process
from ...loop.scope import SimulatedTask
from ...universes.universe import Violation
from ...world import World
from ..recording.coverage import PARTS
from ..recording.writes import RecentWrites

_NOT_RETRIED: frozenset[str] = frozenset({"serve", "message"})
"""The kinds of operation that Coterie does not retry. In all others, a database conflict is harmless."""
_NETWORK_ERRORS = frozenset({
    "builtins.ConnectionError", "builtins.TimeoutError", "socket.gaierror", "ssl.SSLEOFError",
    "asyncio.IncompleteReadError", "http.IncompleteRead",
    "httpx.TimeoutException", "httpx.NetworkError", "httpx.RemoteProtocolError",
    "httpx2.TimeoutException", "httpx2.NetworkError", "httpx2.RemoteProtocolError",
    "aiohttp.ClientConnectionError", "aiohttp.ClientPayloadError",
    "requests.ConnectionError", "requests.Timeout", "requests.ChunkedEncodingError",
    "urllib3.TimeoutError", "urllib3.ProtocolError", "sqlalchemy.TimeoutError",
})  # fmt: skip
"""The exception classes that a network fault can cause, as `package.Name` so that none needs importing."""
_ERRNOS = frozenset({errno.EIO, errno.ENOSPC, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ENOTCONN})
_SQL_CODES = ("SQLITE_BUSY", "SQLITE_IOERR", "SQLITE_FULL", "55P03", "57014")
"""The SQL error codes that an injected fault can cause: disk errors, and lock or statement timeouts."""
_UNAVAILABLE = (502, 503, 504)


class ProgramFailure:
    """A failed check or an unexpected exception, kept until the simulation's verdict is decided."""

    def __init__(self, promise: str, sentence: str, error: BaseException) -> None:
        self.promise = promise
        self.sentence = sentence
        self.error = error
        own = error.__traceback__
        while own is not None and not is_own(own.tb_frame.f_code.co_filename):
            own = own.tb_next
        self.trace: traceback.TracebackException = traceback.TracebackException(
            type(error), error, own or error.__traceback__, lookup_lines=False, compact=True
        )
        """A copy of the traceback from the program's code on. A node drops the original, to free memory."""


def raise_failure(failed: ProgramFailure | None) -> None:
    """Raise `failed` as a `Violation`, unless it is None."""
    if failed is not None:
        witness = without_simulator("".join(failed.trace.format()))
        raise Violation(failed.sentence, promise=failed.promise, witness=witness)


def describe_error(error: BaseException) -> str:
    """Return the type of an exception, and the first line of its message."""
    text = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


class ExceptionChecker(Observer):
    """Examines the exceptions of all hosts, and keeps the first unexpected one."""

    kinds: frozenset[str] = frozenset(PARTS)

    def __init__(self, world: World, app: App, writes: RecentWrites, *, is_upgrade: bool) -> None:
        self._world = world
        self._writes = writes
        self._is_upgrade = is_upgrade
        self._stand_ins: set[str] = set()
        self._failed: ProgramFailure | None = None
        self._declared: set[tuple[str, str]] = set()
        """The declared error classes as (module, name), because each host has its own copy of a class."""
        self.learn(app)

    def learn(self, app: App) -> None:
        """Treat the error classes that `app` declares as expected."""
        classes = (
            *(cls for _, cls, _ in app._errors.declared()),
            *app.state(SimulationDeclarations).expected_errors,
        )
        self._declared.update((cls.__module__, cls.__qualname__) for cls in classes)
        self._stand_ins.update(app.state(SimulationDeclarations).stand_ins)

    def is_expected(self, error: BaseException, *, retried: bool = False) -> bool:
        """Return whether `error` is acceptable. `retried` means that the failed code will run again."""
        error = _unwrap(error)
        if isinstance(error, InvalidArgument) and ".sync" in (error.hint or ""):
            return False  # A missing or misplaced `.sync` is a bug, whatever the input and the faults.
        if _is_control_flow(error) or isinstance(
            error, (CoterieError, asyncio.CancelledError, GeneratorExit)
        ):
            return True
        if isinstance(error, BaseExceptionGroup):
            return all(self.is_expected(each, retried=retried) for each in error.exceptions)
        return (
            any((cls.__module__, cls.__qualname__) in self._declared for cls in type(error).__mro__)
            or (retried and classify_error(error) is DriverErrorKind.CONTENTION)
            or self.is_caused_by_fault(error)
        )

    def is_caused_by_fault(self, error: BaseException) -> bool:
        """Return whether a fault has happened, and may have caused `error`."""
        has_faults = self._is_upgrade or any(storm.fired for storm in self._world.storms)
        return has_faults and any(map(_is_outage, _causes(error)))

    def judge(self, error: BaseException, part: str, *, host: str = "", retried: bool = False) -> bool:
        """Return whether `error`, raised by the code named `part`, is expected. If not, record a failure."""
        running = self._world.loop.environment
        is_dead = isinstance(running, Process) and not running.alive  # It runs on until its next wait.
        if is_dead or self.is_expected(error, retried=retried):
            return True
        error = _unwrap(error)
        if self._world.loop.refusals:  # That fails the universe anyway, and is the likely cause.
            return False
        sentence = f"{part} on {host or self._world.loop.scope.name} raised {describe_error(error)}"
        if self._failed is None:
            self._failed = ProgramFailure(f"exception in {part}", sentence, error)
        self._writes.mark(self._failed.promise)
        return False

    def ended(self, operation: Operation) -> None:
        error = operation.error
        if not error and operation.kind == "execute":  # A failed workflow has its exception as the result.
            error = operation.result
        if isinstance(error, BaseException):
            part = f"the {PARTS[operation.kind]} {operation.name}"
            self.judge(error, part, retried=operation.kind not in _NOT_RETRIED)

    @contextmanager
    def listening(self) -> Generator[None]:
        """Within the block, also check exceptions that end a thread, or that a library catches and logs."""
        make = logging.getLogRecordFactory()

        def record(*arguments: object, **options: object) -> logging.LogRecord:
            made = make(*arguments, **options)
            error = exception_of(made)
            is_ours = (made.name or "").startswith("coterie")
            if error is not None and (is_ours or made.levelno >= logging.ERROR) and _has_escaped(error):
                self._check_uncaught(error, retried=is_ours)
            return made

        def handle_if_enabled(logger: logging.Logger, made: logging.LogRecord) -> None:
            if made.levelno < logging.ERROR or is_enabled(logger, made.levelno):
                handle(logger, made)

        def sees_errors(logger: logging.Logger, level: int) -> bool:
            return level >= logging.ERROR or is_enabled(logger, level)

        is_enabled = logging.Logger.isEnabledFor
        handle = logging.Logger.handle
        with closing(Patches()) as patches:
            # `dictConfig` turns existing loggers off by default. Their errors must be seen all the same.
            patches.replace(logging.Logger, "isEnabledFor", lambda _: sees_errors)
            patches.replace(logging.Logger, "handle", lambda _: handle_if_enabled)
            patches.replace(
                threading, "excepthook", lambda _: lambda ended: self._check_uncaught(ended.exc_value)
            )
            patches.on_close(logging.setLogRecordFactory, make)
            logging.setLogRecordFactory(record)
            patches.when_imported(
                "starlette.middleware.errors",
                lambda errors: patches.replace(errors.ServerErrorMiddleware, "__call__", self._wrap_asgi),
            )
            yield

    def _wrap_asgi(self, asgi_app: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
        """Wrap an ASGI app to check its exceptions, which a test client may silently turn into a 500."""

        async def serve(*arguments: object) -> None:
            try:
                await asgi_app(*arguments)
            except Exception as error:
                if self._world.loop.scope.name not in self._stand_ins:  # Their own server judges those.
                    self._check_uncaught(error)
                raise

        return serve

    def sweep(self) -> None:
        """Check the exceptions of asyncio tasks and thread pool jobs whose results were never retrieved."""
        processes = [process for host in self._world.hosts.values() for process in host.running]
        for process in processes:
            for job in [each for each in process.unobserved_futures if each.done() and not each.cancelled()]:
                self._check_uncaught(job.exception(), host=process.scope.name)
        living = {process.scope for process in processes}  # A loop hears of a task only once it is freed.
        tasks = [each for each in gc.get_referrers(SimulatedTask) if isinstance(each, SimulatedTask)]
        unseen = [task for task in tasks if task.scope in living and getattr(task, "_log_traceback", False)]
        for task in sorted(unseen, key=asyncio.Task.get_name):
            self._check_uncaught(task.exception(), host=task.scope.name)

    @property
    def failed(self) -> ProgramFailure | None:
        """The first exception that was not expected."""
        while unhandled := self._world.loop.unhandled:
            context = unhandled.pop(0)
            task = context.get("future")
            host = task.scope.name if isinstance(task, SimulatedTask) else context["scope"]
            self._check_uncaught(context.get("exception"), host=host)
        return self._failed

    def _check_uncaught(self, error: BaseException | None, *, host: str = "", retried: bool = False) -> None:
        """Check an exception from code that Coterie did not call. Blame the outermost user function."""
        if error is None or isinstance(error, SystemExit):
            return
        own = _own_functions(error)
        if own:
            kind = "method" if "." in own[0] else "function"
            self.judge(error, f"the {kind} {own[0]}", host=host, retried=retried)


def _is_control_flow(error: BaseException) -> bool:
    """Return whether `error` is one of the internal exceptions that Coterie uses for control flow."""
    return type(error).__module__.startswith("coterie.") and not isinstance(error, CoterieError)


def _unwrap(error: BaseException) -> BaseException:
    """Return the program's exception if Coterie has wrapped it in `error`, or else `error` itself."""
    cause = error.__cause__
    if _is_control_flow(error) and cause is not None and _own_functions(cause):
        return cause
    return error


def _own_functions(error: BaseException) -> list[str]:
    codes = (frame.f_code for frame, _ in traceback.walk_tb(error.__traceback__))
    return [code.co_qualname.rpartition("<locals>.")[2] for code in codes if is_own(code.co_filename)]


def _has_escaped(error: BaseException) -> bool:
    """Return whether `error` was caught outside of the program. Its traceback begins where it was caught."""
    return error.__traceback__ is not None and not is_own(error.__traceback__.tb_frame.f_code.co_filename)


def _causes(error: BaseException) -> list[BaseException]:
    """Return `error` and its chain of causes.

    An exception that the program was merely handling is left out, since its `except` clause may have a bug.
    """
    chain = [error]
    while True:
        cause = chain[-1].__cause__
        context = chain[-1].__context__
        if cause is None and context is not None and not _own_functions(context):
            cause = context
        if cause is None or cause in chain:
            return chain
        chain.append(cause)


def _is_outage(error: BaseException) -> bool:
    """Return whether `error` says that a connection, a server or a disk has failed, or was too slow."""
    names = (f"{cls.__module__.partition('.')[0]}.{cls.__name__}" for cls in type(error).__mro__)
    codes = (str(getattr(error, name, "")) for name in ("sqlite_errorname", "sqlstate", "pgcode"))
    response = getattr(error, "response", error)
    return (
        is_outage(error)
        or not _NETWORK_ERRORS.isdisjoint(names)
        or (isinstance(error, OSError) and error.errno in _ERRNOS)
        or classify_error(error) is DriverErrorKind.AWAY
        or any(code.startswith(_SQL_CODES) for code in codes)
        or getattr(response, "status_code", getattr(response, "status", None)) in _UNAVAILABLE
    )
