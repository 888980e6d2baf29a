"""What Coterie adds to `logging`: context on each record, groups of errors, and levels as text."""

from __future__ import annotations

import logging
import re
import threading
import traceback
import zlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from ...errors import CoterieError, InvalidConfiguration, RemoteError
from ...ports import mask_url
from ...ports.context import CURRENT, request_id_in
from .tracing import trace_ids

__all__ = [
    "ErrorGroup",
    "ErrorGroups",
    "add_context",
    "conceal",
    "describe_error",
    "exception_of",
    "logged_as",
    "mark_logged",
    "origin",
    "parse_levels",
    "redact",
    "request_id",
    "traceback_of",
    "unexpected",
]

MAX_GROUPS = 200
MAX_EXAMPLES = 10
"""How many trace ids, and how many request ids, a group keeps."""

_LEVELS = ("debug", "info", "warning", "error", "critical")
_MIN_SECRET = 6
"""Shorter texts occur by chance, and masking them would give them away."""
_secrets: set[str] = set()
"""The texts to mask. Global, as `logging` is: any thread may log one."""


def parse_levels(text: str) -> dict[str, int]:
    """Return the levels in a text like `info,coterie.workflows=debug` by logger; the root's name is empty."""
    levels = {}
    for part in filter(None, text.replace(" ", "").split(",")):
        name, _, level = part.rpartition("=")
        if level.lower() not in _LEVELS or not re.fullmatch(r"[\w.-]{0,100}", name):
            raise InvalidConfiguration(
                f"log_level must be LEVEL or LOGGER=LEVEL, separated by commas, not {part[:120]!r}",
                hint=f"for instance info,coterie.workflows=debug; the levels are {', '.join(_LEVELS)}",
            )
        levels["" if name == "root" else name] = logging.getLevelNamesMapping()[level.upper()]
    return levels


def conceal(*values: str) -> None:
    """Have `redact` mask these values from now on."""
    _secrets.update(
        {form for each in values if len(each) >= _MIN_SECRET for form in (each, repr(each)[1:-1])}
    )


def redact(text: str, limit: int = 100_000) -> str:
    """Return about `limit` characters of `text` at most, without secrets, URL passwords and bearer tokens."""
    for secret in sorted(_secrets.copy(), key=len, reverse=True):  # One may contain another.
        text = text.replace(secret, "(secret)")
    if len(text) > limit:
        text = f"{text[: limit // 2]} [{len(text) - limit} characters omitted] {text[-limit // 2 :]}"
    text = re.sub(r"\w{1,20}://\S+", _masked, text)
    text = re.sub(r"(?i)(password=)(?:'(?:\\.|[^'\\])*+'|\S+)", r"\1(secret)", text)  # As in a libpq string.
    text = re.sub(r"Bearer [\w.~+/=-]{8,}", "Bearer (secret)", text)
    return text.encode(errors="backslashreplace").decode()


def _masked(url: re.Match[str]) -> str:
    """Return a URL that was found in a text without its login and options. Punctuation after it stays."""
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
    """Return `error` as the `exc_info` of a line, or None if its message says it all.

    That is so for Coterie's own errors, and for those that were logged where they happened.
    """
    return None if isinstance(error, CoterieError) or logged_as(error) is not None else error


def mark_logged(error: BaseException) -> None:
    """Note that `error` is in the log, for the layers that it passes on its way to the caller."""
    vars(error)["_coterie_logged"] = request_id()


def logged_as(error: BaseException) -> str | None:
    """Return the request id, perhaps empty, under which this process has logged `error`, or None."""
    return getattr(error.__cause__ if isinstance(error, RemoteError) else error, "_coterie_logged", None)


def exception_of(record: logging.LogRecord) -> BaseException | None:
    """Return the exception that was logged with `record`, if any."""
    return record.exc_info[1] if record.exc_info else None


def traceback_of(error: BaseException) -> str:
    """Return the traceback of `error`, bounded and without secrets."""
    return redact("".join(traceback.format_exception(error)).rstrip(), 8000)


def origin(record: logging.LogRecord) -> tuple[str, str, str]:
    """Return the id of a record's group, the type of its exception, and where that was raised.

    The place is the innermost frame of the program itself, since many different bugs end in the same line of
    a library. It names a module and no path, so that all hosts arrive at the same id.
    """
    error = exception_of(record)
    where, found_own = f"{record.name}:{record.lineno} in {record.funcName}", False
    for frame, line in traceback.walk_tb(None if error is None else error.__traceback__):
        code, module = frame.f_code, str(frame.f_globals.get("__name__"))
        own = "/lib/python" not in code.co_filename and not module.startswith("coterie.")
        if own or not found_own:
            where, found_own = f"{module}:{line} in {code.co_name}", own
    kind = "" if error is None else type(error).__qualname__
    if isinstance(error, RemoteError):  # Otherwise all errors of worker processes would form one group.
        kind = error.type_name or kind
    return f"{zlib.crc32(f'{kind} {where}'.encode()):08x}", kind, where


class ErrorGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Errors of one type from one line of code. Times are in seconds since 1970."""

    id: str
    type: str
    """The exception's class; empty for errors that were logged without an exception."""
    where: str
    logger: str
    message: str
    """From a recent occurrence, as is `traceback`."""
    traceback: str
    count: int
    nodes: dict[str, int]
    first: float
    last: float
    traces: tuple[str, ...] = ()
    """The ids of the latest traces, newest first."""
    requests: tuple[str, ...] = ()
    """The ids of the latest requests, newest first."""


class ErrorGroups:
    """The errors that one node has logged. It keeps the `MAX_GROUPS` groups that occurred last."""

    def __init__(self, node: str, time: Callable[[], float]) -> None:
        self.total: int = 0
        self.dropped: int = 0
        """How many groups had to make room."""
        self._node = node
        self._time = time
        self._groups: dict[str, ErrorGroup] = {}
        self._lock = threading.RLock()

    def add(self, record: logging.LogRecord, trace: str, request: str) -> None:
        """Count `record`. Any thread may call this."""
        (id_, kind, where), error, now = origin(record), exception_of(record), self._time()
        with self._lock:
            old = self._groups.get(id_)
            recent = old if old and int(old.last) == int(now) else None  # Formatting a traceback is slow.
            count = old.count + 1 if old else 1
            group = ErrorGroup(
                id=id_,
                type=kind,
                where=where,
                logger=record.name,
                message=recent.message if recent else redact(record.getMessage(), 500),
                traceback=recent.traceback if recent else "" if error is None else traceback_of(error),
                count=count,
                nodes={self._node: count},
                first=old.first if old else now,
                last=now,
                traces=_latest(trace, old.traces if old else ()),
                requests=_latest(request, old.requests if old else ()),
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


class _RecordFactory:
    def __init__(self, inner: Callable[..., logging.LogRecord]) -> None:
        self._inner = inner

    def __call__(self, *arguments: Any, **options: Any) -> logging.LogRecord:
        record = self._inner(*arguments, **options)
        if hasattr(record, "coterie_node"):  # The program's own factory stands between two of these.
            return record
        call = CURRENT.get(None)
        ids, request = trace_ids(), request_id()
        # The names have a prefix because `extra=` refuses names that a record already has.
        vars(record).update(
            coterie_node=call.node if call else "",
            coterie_trace_id=ids.trace_id,
            coterie_span_id=ids.span_id,
            coterie_request_id=request,
            coterie_principal=str(call.principal or "") if call else "",
        )
        least = logging.WARNING if record.exc_info else logging.ERROR
        if call and (record.levelno or 0) >= least and (groups := call.bindings.get(ErrorGroups)):
            with suppress(Exception):  # Logging never raises. The handler reports a malformed record.
                groups.add(record, ids.trace_id, request)
        return record


def add_context() -> None:
    """Give every log record of this process the context of the running call, and count its errors.

    This wraps the record factory, and adds no handler: `logging.basicConfig` does nothing once there is one.
    """
    if not isinstance(factory := logging.getLogRecordFactory(), _RecordFactory):
        logging.setLogRecordFactory(_RecordFactory(factory))
