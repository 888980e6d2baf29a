"""Writes log records as text or JSON, counts repeated lines, and never waits for the sink."""

import logging
import os
import select
import threading
import time
from collections import deque
from contextlib import suppress
from datetime import timedelta
from functools import cache
from typing import Any, TextIO

import msgspec

from ..concurrency.patches import replace_last_resort
from ..ranges import in_seconds
from .logs import add_context, exception_of, origin, parse_levels, redact, traceback_of

_CONTEXT = ("node", "run", "trace_id", "span_id", "request_id", "principal")
_STANDARD = {*vars(logging.LogRecord("", 0, "", 0, "", (), None)), "message", "asctime"}
_COLOURS = {"debug": "2", "info": "32", "warning": "33", "error": "31", "critical": "1;31"}
_MAX_MESSAGE = 16_000
_MAX_COUNTED = 1000
"""How many distinct lines are tracked for repeats at a time. Further lines are written every time."""
_MAX_REQUESTS = 20
_MAX_RUNS = 100
"""For how many runs the same line is written within a window. The lines of further runs are only counted."""
_FLUSH_S = 2.0
_STDERR = 2


class LogFormatter(logging.Formatter):
    """Formats a record with its context and its `extra` fields, and masks secrets.

    Args:
        form: `json`, `text` or `color`.
        node: The node name for lines that are logged outside any node.
    """

    def __init__(self, form: str = "text", *, node: str = "") -> None:
        super().__init__()
        self._form = form
        self._node = node
        add_context()

    def format(self, record: logging.LogRecord) -> str:
        """Return the text for a record."""
        fields = self._fields(record)
        if self._form == "json":
            return _escaped(msgspec.json.encode(fields).decode(), json=True)
        at, level, node, logger, message, trace, _ = (
            str(fields.pop(name, ""))
            for name in ("time", "level", "node", "logger", "message", "traceback", "span_id")
        )
        if record.name == "coterie.audit" and isinstance(record.args, dict):
            # The message already has these fields. They are repeated for JSON and for other handlers.
            fields = {k: v for k, v in fields.items() if f"%({k})" not in record.msg}
            if fields.get("principal") == record.args.get("who"):
                fields.pop("principal", None)
        rest = " ".join(f"{k}={v!r}" if " " in str(v) else f"{k}={v}" for k, v in fields.items())
        parts = (at, "2"), (node, "36"), (level.upper(), _COLOURS.get(level, "")), (f"{logger}:", "2")
        line = " ".join(self._paint(*part) for part in (*parts, (message, ""), (rest, "2")) if part[0])
        # The margin prevents the text of an exception from being mistaken for a log line.
        return line + "".join(f"\n  | {_escaped(each)}" for each in trace.split("\n") if trace)

    def _paint(self, text: str, colour: str) -> str:
        if colour and self._form == "color":
            return f"\x1b[{colour}m{_escaped(text)}\x1b[0m"
        return _escaped(text)

    def _fields(self, record: logging.LogRecord) -> dict[str, object]:
        second = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        message = record.getMessage()
        fields: dict[str, object] = {
            "time": f"{second}.{int(record.created % 1 * 1000):03}Z",
            "level": record.levelname.lower(),
            "node": self._node,
            "logger": record.name,
            "message": redact(message, _MAX_MESSAGE),
        }
        fields |= {name: value for name in _CONTEXT if (value := getattr(record, f"coterie_{name}", ""))}
        if (error := exception_of(record)) is not None:
            fields |= {"error_id": origin(record)[0], "traceback": traceback_of(error)}
        elif record.stack_info:
            fields["traceback"] = redact(record.stack_info, _MAX_MESSAGE)
        for name, value in _extra(record).items():
            plain = value is None or type(value) in {bool, int, float}
            fields.setdefault(name, value if plain else redact(str(value), _MAX_MESSAGE))
        return fields


def _extra(record: logging.LogRecord) -> dict[str, object]:
    return {k: v for k, v in vars(record).items() if k not in _STANDARD and not k.startswith("coterie_")}


def _escaped(text: str, *, json: bool = False) -> str:
    """Escape characters that a terminal would interpret, or a log collector would treat as a line end."""
    if text.isprintable():
        return text
    if json:
        return "".join(c if c.isprintable() or c > "\uffff" else f"\\u{ord(c):04x}" for c in text)
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


class _Repeated(msgspec.Struct):
    """A line that was written, and how often it has been repeated since."""

    until: float
    fields: dict[str, Any]
    runs: set[str]
    """The runs for which the line was written. An empty string stands for code outside any run."""
    count: int = 0
    requests: list[str] = []


class LogHandler(logging.Handler):
    """Writes to `stream`, by default standard error, from a background thread.

    Args:
        stream: Where the lines are written.
        window_s: A warning or error that recurs within this many seconds is only counted, and a single line
            then reports the count. It is still written once for each of the first 100 runs that log it.
        max_queued: While this many characters wait to be written, further lines are dropped. A later line
            reports how many.
    """

    dropped: int = 0
    """How many lines all handlers of this process have dropped."""
    dropped_at: float = 0.0
    """When a handler last dropped a line, in Unix time."""

    def __init__(
        self, stream: TextIO | None = None, *, window_s: float | timedelta = 10.0, max_queued: int = 2_000_000
    ) -> None:
        window_s = in_seconds(window_s)
        super().__init__()
        self.setFormatter(LogFormatter())
        self._stream = stream
        self._window_s = window_s
        self._max_queued = max_queued
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._lines: deque[str] = deque()
        self._queued = 0
        self._unreported = 0
        self._repeated: dict[int, _Repeated] = {}
        self._writing = False

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a record for the background thread."""
        try:
            if os.getpid() != self._pid:  # A forked child has no writer thread, and exits without flushing.
                self._write(self.format(record) + "\n")
                return
            with self._changed:
                if record.levelno >= logging.WARNING and self._is_repeat(record):
                    return
                if self._queued >= self._max_queued:
                    self._drop(1)
                else:
                    self._enqueue(record)
        except Exception as error:  # noqa: BLE001 - `handleError` would block, and print the arguments
            with self._changed, suppress(Exception):
                if self._queued < self._max_queued:
                    where = f"{record.pathname}:{record.lineno}"
                    self._log_notice(msg=f"the line from {where} cannot be formatted: {type(error).__name__}")

    def flush(self) -> None:
        """Write the pending repeat counts, and wait up to two seconds for all lines to be written."""
        if os.getpid() == self._pid:
            with self._changed:
                self._summarize(float("inf"))
                self._changed.notify_all()
                self._changed.wait_for(lambda: not self._queued, _FLUSH_S)

    def _is_repeat(self, record: logging.LogRecord) -> bool:
        key = _key(record)
        run = getattr(record, "coterie_run", "")
        if (seen := self._repeated.get(key)) is not None:
            if run not in seen.runs and len(seen.runs) < _MAX_RUNS:  # A search by run should find the line.
                seen.runs.add(run)
                return False
            seen.count += 1
            request = getattr(record, "coterie_request_id", "")
            if request and len(seen.requests) < _MAX_REQUESTS:
                seen.requests.append(request)
            return True
        if len(self._repeated) < _MAX_COUNTED:
            fields = {name: getattr(record, name, "") for name in ("name", "levelname", "coterie_node")}
            fields["msg"] = redact(record.getMessage(), 500)
            self._repeated[key] = _Repeated(time.monotonic() + self._window_s, fields, {run})
        return False

    def _summarize(self, now: float) -> None:
        """Report the repeat counts that are due. A line that keeps recurring is reported once per window."""
        while self._repeated:
            key, seen = next(iter(self._repeated.items()))
            if seen.until > now:
                break
            del self._repeated[key]
            if seen.count:
                requests = {"request_ids": ",".join(seen.requests)} if seen.requests else {}
                run = next(iter(seen.runs)) if len(seen.runs) == 1 else ""
                self._log_notice(**seen.fields, coterie_run=run, repeated=seen.count, **requests)
                self._repeated[key] = _Repeated(now + self._window_s, seen.fields, {run})

    def _log_notice(self, **fields: object) -> None:
        own = {"name": "coterie.logs", "levelname": "WARNING", "levelno": logging.WARNING}
        self._enqueue(logging.makeLogRecord(own | fields))

    def _drop(self, lines: int) -> None:
        self._unreported += lines
        LogHandler.dropped += lines
        LogHandler.dropped_at = time.time()

    def _enqueue(self, record: logging.LogRecord) -> None:
        line = self.format(record) + "\n"
        if not self._writing:
            try:
                threading.Thread(target=self._keep_writing, name="coterie-log", daemon=True).start()
            except RuntimeError:  # The interpreter is shutting down.
                self._write(line)
                return
            self._writing = True
        self._lines.append(line)
        self._queued += len(line)
        self._changed.notify_all()

    def _keep_writing(self) -> None:
        """Write until there has been nothing to write or count for a second."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines, min(1.0, self._window_s))
                self._summarize(time.monotonic())
                lines, self._lines = self._lines, deque()
                if not lines and not self._repeated:
                    self._writing = False
                    return
            text = "".join(lines)
            written = bool(text) and self._write(text)
            with self._changed:
                self._queued -= len(text)
                if text and not written:
                    self._drop(len(lines))
                elif written and self._unreported:
                    self._log_notice(msg="the log sink was too slow or failed", dropped=self._unreported)
                    self._unreported = 0
                self._changed.notify_all()

    def _write(self, text: str) -> bool:
        try:
            if self._stream is not None:
                self._stream.write(text)
                self._stream.flush()
                return True
            # Avoid `sys.stderr`: a thread that is stuck in it holds a lock that Python needs in order to
            # exit.
            data = memoryview(text.encode(errors="backslashreplace"))
            while data:
                try:
                    data = data[os.write(_STDERR, data) :]
                except BlockingIOError:
                    select.select((), (_STDERR,), ())
        except OSError, ValueError:
            return False
        return True


def _key(record: logging.LogRecord) -> int:
    """Return a hash that is equal for repeats of a line, in any run: see `_Repeated.runs`.

    Coterie's own lines count as repeats even if their backoff times and attempt numbers differ.
    """
    error = exception_of(record)
    said: object = record.getMessage()
    if record.name.startswith("coterie."):
        varying = (float,) if error is None else (float, int)
        said = str(record.msg), *(str(each) for each in record.args or () if not isinstance(each, varying))
    cause = None if error is None else (origin(record), repr(error))
    node = getattr(record, "coterie_node", "")
    return hash((node, record.name, record.levelno, said, cause, repr(_extra(record))))


def keep_loggers_enabled() -> None:
    """Exempt Coterie's loggers from `disable_existing_loggers`. A level still silences them.

    `dictConfig` and `fileConfig` apply that option by default, and a program may call them at any time.
    """
    for name, logger in logging.root.manager.loggerDict.copy().items():
        if name.partition(".")[0] == "coterie" and isinstance(logger, logging.Logger):
            kind: type = type(logger)
            logger.__class__ = _always_enabled(kind)


class _AlwaysEnabled:
    disabled = property(lambda _logger: False, lambda _logger, _value: None)


@cache
def _always_enabled(kind: type) -> type:
    """Return a subclass of `kind`, which may be the application's own class of loggers."""
    if issubclass(kind, _AlwaysEnabled):
        return kind
    return type(kind.__name__, (_AlwaysEnabled, kind), {})


def configure(levels: str, form: str, node: str, *, own_process: bool) -> None:
    """Apply `levels`, and log to standard error unless the application has its own handlers.

    Unless `own_process` is true, the handler is only installed as `logging.lastResort`, so that any handler
    that is added later takes precedence.
    """
    audit = logging.getLogger("coterie.audit")
    keep_loggers_enabled()
    if not audit.level:
        audit.setLevel(logging.INFO)  # Actions and denials are logged at any root level.
    for name, level in parse_levels(levels).items():
        logging.getLogger(name).setLevel(level)
    if logging.root.handlers:
        return
    if form == "text" and os.isatty(_STDERR) and not os.environ.get("NO_COLOR"):
        form = "color"
    handler = LogHandler()
    handler.setFormatter(LogFormatter(form, node=node))
    if own_process:
        logging.root.addHandler(handler)
        logging.captureWarnings(capture=True)
    else:
        replace_last_resort(handler)
