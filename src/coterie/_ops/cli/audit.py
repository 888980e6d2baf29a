"""Writes a line to the audit log for each command that is an operator action."""

import logging
import os
import pwd
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager

from coterie._core.telemetry.audit import AUDIT_LOGGER, log_line, outcome_of
from coterie._core.telemetry.log_output import LogFormatter
from coterie._core.telemetry.logs import redact

from ..admin.registry import TRAIL, Trail

_SHOWN = {
    *("name", "method", "key", "prefix", "run", "paths", "id", "ids", "group", "roles", "number", "node"),
    *("levels", "lifetime_s", "file", "path", "tick"),
}
"""The arguments that an audit line shows. Values and URLs are omitted, because they may hold secrets."""


@contextmanager
def audited(
    words: str, app: str, arguments: Mapping[str, object], log_format: str, also: Collection[str] = ()
) -> Iterator[None]:
    """Log the command `words` and its outcome when the block exits. `also` names extra arguments to show."""
    failure: BaseException | None = None
    trail = Trail()
    token = TRAIL.set(trail)
    try:
        yield
    except BaseException as error:
        failure = error
        raise
    finally:
        TRAIL.reset(token)
        if not arguments.get("dry_run"):
            shown = []
            if trail.count is not None:  # It comes first, because a long line is cut.
                shown.append(f"count={trail.count}")
            for name, value in arguments.items():
                if value and name in also:
                    shown.append(f"{name.rstrip('_')}={redact(_text(value))}")
                elif value and name in _SHOWN:
                    shown.append(f"{name}={_text(value)}")
            if isinstance(failure, SystemExit) and trail.count:  # A partial success: some runs were changed.
                failure = None
            log_line(_logger(log_format), _operator(), words, " ".join((app, *shown)), outcome_of(failure))


def _text(value: object) -> str:
    if isinstance(value, Mapping):
        return ",".join(f"{name}={each}" for name, each in value.items())
    return ",".join(map(str, value)) if isinstance(value, tuple) else str(value)


def _operator() -> str:
    try:
        user = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:  # The user has no passwd entry, as in many containers.
        user = str(os.getuid())
    return f"operator:{user}@{os.uname().nodename}"


def _logger(log_format: str) -> logging.Logger:
    """Return a logger with the application's handlers, except for stdout handlers. Falls back to stderr."""
    logger = logging.Logger(AUDIT_LOGGER.name)
    for source in (AUDIT_LOGGER, logging.getLogger("coterie"), logging.root):
        logger.handlers += [
            each for each in source.handlers if getattr(each, "stream", None) is not sys.stdout
        ]
    if not logger.handlers:
        handler = logging.StreamHandler(sys.stderr)
        handler.setFormatter(LogFormatter(log_format))
        logger.addHandler(handler)
    return logger
