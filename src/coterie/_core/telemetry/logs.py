"""Coterie's additions to `logging`: context on each record, error grouping, redaction and level parsing."""

import logging
import re
import threading
import traceback
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Protocol, runtime_checkable

import msgspec

from ..concurrency.patches import wrap_log_record_factory
from ..concurrency.threads import call_of_thread
from ..errors import CoterieError, InvalidConfiguration, RemoteError
from ..ports import mask_url
from ..ports.context import CURRENT, request_id_in
from .secrets import MIN_SECRET, conceal_inputs, forms_of, is_secret_name, without_inputs
from .tracing import trace_ids

EXTERNAL_RUN: ContextVar[str] = ContextVar("coterie_external_run", default="")
"""The run that log records name while another program executes its task, and so there is no `Call.run`."""

MAX_GROUPS = 200
MAX_EXAMPLES = 10
"""How many trace ids, and how many request ids, a group keeps."""

_LEVELS = ("debug", "info", "warning", "error", "critical")
_FRAME = re.compile(r'^ +File "(.+)", line (\d+), in (.+)$', re.MULTILINE)
_PACKAGE = f"{Path(__file__).parents[2]}/"
_secrets: set[str] = set()
"""The strings to mask. Global, like `logging` itself, because any thread may log a secret."""


def parse_levels(text: str) -> dict[str, int]:
    """Parse a string like `info,coterie.workflows=debug` into levels by logger name.

    The root's name is "".
    """
    levels = {}
    for part in filter(None, text.replace(" ", "").split(",")):
        name, _, level = part.rpartition("=")
        if level.lower() not in _LEVELS or not re.fullmatch(r"[\w.-]{0,100}", name):
            raise InvalidConfiguration(
                f"log_level must be LEVEL or LOGGER=LEVEL, separated by commas, got {part[:120]!r}",
                hint=f"for instance info,coterie.workflows=debug; the levels are {', '.join(_LEVELS)}",
            )
        levels["" if name == "root" else name] = logging.getLevelNamesMapping()[level.upper()]
    return levels


def conceal(*values: str) -> None:
    """Have `redact` mask these values from now on."""
    _secrets.update({form for each in values if len(each) >= MIN_SECRET for form in forms_of(each)})


def redact(text: str, limit: int = 100_000) -> str:
    """Mask secrets, URL passwords and bearer tokens in `text`, and cut it to about `limit` characters."""
    # Longest first, as one may contain another.
    for secret in sorted(_secrets.copy(), key=len, reverse=True):
        text = text.replace(secret, "(secret)")
    text = without_inputs(text)
    if len(text) > limit:
        text = f"{text[: limit // 2]} [{len(text) - limit} characters omitted] {text[-limit // 2 :]}"
    text = re.sub(r"\w{1,20}://\S+", _masked, text)
    text = re.sub(r"(?i)(password=)(?:'(?:\\.|[^'\\])*+'|\S+)", r"\1(secret)", text)  # As in a libpq string.
    text = re.sub(r"Bearer [\w.~+/=-]{8,}", "Bearer (secret)", text)
    return text.encode(errors="backslashreplace").decode()


def mask_secrets(value: object) -> object:
    """Return a copy of plain data without the values of keys such as `password` or `reset_token`."""
    if isinstance(value, (list, tuple)):
        return [mask_secrets(item) for item in value]
    if not isinstance(value, Mapping):
        return value
    masked: dict[object, object] = {}
    for name, item in value.items():
        if is_secret_name(name):
            masked[name] = "(secret)"
        else:
            masked[name] = mask_secrets(item)
    return masked


def _masked(url: re.Match[str]) -> str:
    """Mask the credentials and options of a URL that was found in a string. Trailing punctuation is kept."""
    bare = url[0].rstrip("'\"`),.:;>")
    return mask_url(bare) + url[0][len(bare) :] if "@" in bare or "=" in bare else url[0]


def describe_error(error: BaseException) -> str:
    """Return an exception as `Type: message`, shortened and without secrets."""
    try:
        message = redact(str(error), 1000)[:256]
    except Exception:  # noqa: BLE001 - a broken `__str__` must not hide the error itself
        message = ""
    return f"{type(error).__name__}: {message}".removesuffix(": ")


def request_id() -> str:
    """Return the id of the HTTP request that the running code serves, or an empty string."""
    call = CURRENT.get(None)
    return (request_id_in(call.metadata.context) or "")[:128] if call and call.metadata else ""


def unexpected(error: BaseException) -> BaseException | None:
    """Return `error` for use as the `exc_info` of a log line, or None if no traceback is needed.

    None is returned for Coterie's own errors, and for errors that were already logged where they occurred.
    """
    return None if isinstance(error, CoterieError) or logged_as(error) is not None else error


def mark_logged(error: BaseException) -> None:
    """Mark `error` as logged, so that the layers between here and the caller do not log it again."""
    vars(error)["_coterie_logged"] = request_id()


def logged_as(error: BaseException) -> str | None:
    """Return the request id (possibly empty) under which this process logged `error`. None if it has not."""
    return getattr(error.__cause__ if isinstance(error, RemoteError) else error, "_coterie_logged", None)


def count_error(logger: logging.Logger, text: str, error: BaseException) -> None:
    """Add an error to the node's `ErrorGroups` without writing a log line."""
    details = (type(error), error, error.__traceback__)
    logger.makeRecord(logger.name, logging.ERROR, "", 0, "%s", (text,), details)  # See `_RecordFactory`.


def exception_of(record: logging.LogRecord) -> BaseException | None:
    """Return the exception that was logged with `record`, if any."""
    return record.exc_info[1] if record.exc_info else None


def traceback_of(error: BaseException) -> str:
    """Return the traceback of `error`, bounded and without secrets."""
    return redact("".join(traceback.format_exception(error)).rstrip(), 8000)


def origin(record: logging.LogRecord) -> tuple[str, str, str]:
    """Return the id of a record's error group, the type of its exception, and where that was raised.

    The location is the innermost frame of user code, because many different bugs end in the same line of a
    library. It names a module rather than a path, so that all hosts compute the same id.
    """
    error = exception_of(record)
    where = f"{record.name}:{record.lineno} in {record.funcName}"
    found_own = False
    for frame, line in traceback.walk_tb(None if error is None else error.__traceback__):
        code = frame.f_code
        module = str(frame.f_globals.get("__name__"))
        own = "/lib/python" not in code.co_filename and not module.startswith("coterie.")
        if own or not found_own:
            where = f"{module}:{line} in {code.co_name}"
            found_own = own
    kind = "" if error is None else type(error).__qualname__
    if isinstance(error, RemoteError):  # Otherwise all errors of worker processes would form one group.
        kind = error.type_name or kind
        where = _innermost_own_frame(error.remote_traceback or "") or where
    return f"{zlib.crc32(f'{kind} {where}'.encode()):08x}", kind, where


def _innermost_own_frame(formatted_traceback: str) -> str:
    for path, line, function in reversed(_FRAME.findall(formatted_traceback)):
        if "/lib/python" not in path and not path.startswith(_PACKAGE):
            return f"{Path(path).stem}:{line} in {function}"
    return ""


class ErrorGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Errors of one type from one line of code. Times are in seconds since 1970."""

    id: str
    type: str
    """The exception's class; empty for errors that were logged without an exception."""
    where: str
    logger: str
    message: str
    """The message of a recent occurrence. `traceback` is from the same occurrence."""
    traceback: str
    count: int
    nodes: dict[str, int]
    first: float
    last: float
    traces: tuple[str, ...] = ()
    """The ids of the latest traces, newest first."""
    requests: tuple[str, ...] = ()
    """The ids of the latest requests, newest first."""
    runs: tuple[str, ...] = ()
    """The paths of the latest runs, newest first."""


class ErrorGroups:
    """The errors that one node has logged. Only the `MAX_GROUPS` most recent groups are retained."""

    def __init__(self, node: str, time: Callable[[], float]) -> None:
        self.total: int = 0
        self.dropped: int = 0
        """How many groups were evicted to make room."""
        self._node = node
        self._time = time
        self._groups: dict[str, ErrorGroup] = {}
        self._lock = threading.RLock()

    def add(self, record: logging.LogRecord, trace: str, request: str) -> None:
        """Count `record`. Any thread may call this."""
        (id_, kind, where) = origin(record)
        error = exception_of(record)
        now = self._time()
        with self._lock:
            old = self._groups.get(id_)
            recent = old if old and int(old.last) == int(now) else None  # Formatting a traceback is slow.
            count = old.count + 1 if old else 1
            if recent:
                message = recent.message
                stack = recent.traceback
            else:
                message = redact(record.getMessage(), 500)
                stack = "" if error is None else traceback_of(error)
            group = ErrorGroup(
                id=id_,
                type=kind,
                where=where,
                logger=record.name,
                message=message,
                traceback=stack,
                count=count,
                nodes={self._node: count},
                first=old.first if old else now,
                last=now,
                traces=_latest(trace, old.traces if old else ()),
                requests=_latest(request, old.requests if old else ()),
                runs=_latest(getattr(record, "coterie_run", ""), old.runs if old else ()),
            )
            self.total += 1
            self._groups.pop(id_, None)
            self._groups[id_] = group
            if len(self._groups) > MAX_GROUPS:
                del self._groups[next(iter(self._groups))]
                self.dropped += 1

    def since(self, time: float) -> list[ErrorGroup]:
        """Return the groups that have occurred since `time`."""
        with self._lock:
            return [group for group in self._groups.values() if group.last >= time]


def _latest(new: str, known: tuple[str, ...]) -> tuple[str, ...]:
    return (new, *known)[:MAX_EXAMPLES] if new and new not in known else known


@dataclass
class LogSwitch:
    """Turns off the log records of the code that runs with this object in its bindings."""

    is_off: bool


@runtime_checkable
class HasInputs(Protocol):
    """A `Call.work` that knows the values with which it was called."""

    def inputs(self) -> object:
        """Return those values, by name."""
        ...


class ProcessInputs:
    """In a worker process, the arguments of the running function. All threads serve that one call."""

    current: ClassVar[object] = None


def _current_inputs() -> object:
    call = call_of_thread()
    return call.work.inputs() if call and isinstance(call.work, HasInputs) else ProcessInputs.current


class _RecordFactory:
    def __init__(self, inner: Callable[..., logging.LogRecord]) -> None:
        self._inner = inner

    def __call__(self, *arguments: object, **options: object) -> logging.LogRecord:
        record = self._inner(*arguments, **options)
        # The application's own factory sits between two of these factories.
        if hasattr(record, "coterie_node"):
            return record
        call = CURRENT.get(None)
        ids = trace_ids()
        request = request_id()
        # The names have a prefix because `extra=` refuses names that a record already has.
        vars(record).update(
            coterie_node=call.node if call else "",
            coterie_run=call.run if call and call.run else EXTERNAL_RUN.get(),
            coterie_trace_id=ids.trace_id,
            coterie_span_id=ids.span_id,
            coterie_request_id=request,
            coterie_principal=str(call.principal or "") if call else "",
        )
        switch = call and call.bindings.get(LogSwitch)
        if switch and switch.is_off:
            record.levelno = logging.NOTSET - 1  # Below the level of every handler.
        if (error := exception_of(record)) is not None:  # The code may log an error before it raises it.
            conceal_inputs(error, _current_inputs)
        least = logging.WARNING if record.exc_info else logging.ERROR
        if call and (record.levelno or 0) >= least:
            groups = call.bindings.get(ErrorGroups)
            if groups:
                with suppress(Exception):  # Logging never raises. The handler reports a malformed record.
                    groups.add(record, ids.trace_id, request)
        return record


def add_context() -> None:
    """Give every log record of this process the context of the running call, and count its errors.

    This wraps the record factory, and adds no handler: `logging.basicConfig` does nothing once there is one.
    """
    wrap_log_record_factory(_RecordFactory)
