"""The one filter by which runs are listed, counted and changed, and the order of its results. No I/O."""

import math
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import NamedTuple, TypedDict

import msgspec

from ..errors import InvalidArgument
from ..ports.fingerprints import fingerprint_of
from ..ranges import parse_age
from ..storage.names import unquoted
from .columns import arguments_as_json, class_name, error_of
from .options import check_attributes
from .queues import served_as
from .state import RunRecord, Status

_FINGERPRINTS = re.compile(r"[0-9a-f]{8}|(-[0-9a-f]{8})+")
_INDEX = re.compile(r"-?[0-9]{1,9}")
_MAX_ARGUMENTS = 20


class RunFilter(TypedDict, total=False):
    """The keywords that select runs. A run has to match all that are given and not empty."""

    task: str
    """The name of a task or a workflow, or of one version: `checkout@1`."""
    status: str | Iterable[str]
    """One status, or several."""
    queue: str
    """`default` stands for the runs without a queue."""
    error: str
    """`Type`, `Type: text` or `: text`: the name of the error's class, and a part of its message.

    The name may be qualified, as in `User.DoesNotExist` or `builtins.ConnectionError`.
    `Type@1f0c9a2e` selects one group of `coterie runs count`, and `Type@-1f0c9a2e` all but that one.
    """
    arguments: Mapping[str, object]
    """Strings, numbers, booleans or UUIDs by name, compared as text. `order.customer` is a nested field."""
    attributes: Mapping[str, str]
    since: datetime | timedelta | str | None
    """Runs that have ended since then, or that are open and were started since then.

    A duration, such as `"2h"`, counts back from now. A time is in UTC unless it has a zone.
    """
    until: datetime | timedelta | str | None
    """The opposite of `since`."""
    search: str
    """A part of the run's id or task."""
    top_level: bool
    """If true, leave out the children of workflows, and the chunks of batches."""


class Cursor(NamedTuple):
    """A run's place among the results, which begin with the greatest. No change of the run moves it."""

    created: float
    path: str
    """With a final slash, so that it sorts like the run's key."""

    @classmethod
    def of(cls, run: RunRecord) -> Cursor:
        """Return the place of a run."""
        return cls(float(run.request.created), f"{run.path}/")

    def encode(self) -> str:
        """Return a word that is safe in a URL and in a shell."""
        return urlsafe_b64encode(msgspec.msgpack.encode(self)).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> Cursor:
        """Return the cursor for a result of `encode`. An empty string is the place before all runs."""
        if not text:
            return cls(math.inf, "")
        with suppress(ValueError, TypeError, msgspec.DecodeError):
            cursor = msgspec.msgpack.decode(urlsafe_b64decode(text + "=="), type=cls)
            if math.isfinite(cursor.created) and "\0" not in cursor.path:
                return cursor
        raise InvalidArgument(
            f"invalid cursor {text!r:.60}", hint="`after` takes the cursor of an earlier result"
        )


class Filter(msgspec.Struct, frozen=True, kw_only=True):
    """A checked `RunFilter`. Times are in seconds since 1970."""

    statuses: tuple[Status, ...] = tuple(Status)
    task: str = ""
    version: int | None = None
    queue: str = ""
    error_type: str = ""
    error_text: str = ""
    fingerprint: str = ""
    excluded_fingerprints: tuple[str, ...] = ()
    arguments: Mapping[str, str] = {}
    attributes: Mapping[str, str] = {}
    since: float = -math.inf
    until: float = math.inf
    search: str = ""
    top_level: bool = False
    after: Cursor = Cursor(math.inf, "")

    @property
    def needs_records(self) -> bool:
        """Whether a run's status and path are not enough to tell that it matches."""
        return self != Filter(statuses=self.statuses, task=self.task, search=self.search)

    def matches_path(self, path: str) -> bool:
        """Return whether the run with this path can match."""
        if self.task and not path.startswith(f"{self.task}/"):
            return False
        return not self.search or self.search in unquoted(path)

    def matches(self, run: RunRecord) -> bool:
        """Return whether a run matches. The SQL of the table of runs has to agree with this."""
        if run.status not in self.statuses:
            return False
        if not self.since <= (run.outcome.ended or run.request.created) < self.until:
            return False
        if self.top_level and not run.is_top_level:
            return False
        if self.queue and self.queue != served_as(run.routing.queue):
            return False
        if self.version is not None and self.version != run.version:
            return False
        if (self.task or self.search) and not self.matches_path(run.path):
            return False
        if run.request.created >= self.after.created and Cursor.of(run) >= self.after:
            return False
        has_attributes = self.attributes.items() <= run.request.attributes.items()
        return has_attributes and self._matches_error(run) and self._matches_arguments(run)

    def _matches_error(self, run: RunRecord) -> bool:
        if not self.error_type and not self.error_text:
            return True
        error = error_of(run)
        if error is None or self.error_text not in error.message:
            return False
        if self.fingerprint and fingerprint_of(error.message) != self.fingerprint:
            return False
        if self.excluded_fingerprints and fingerprint_of(error.message) in self.excluded_fingerprints:
            return False
        return not self.error_type or f".builtins.{error.type_name}".endswith(f".{self.error_type}")

    def _matches_arguments(self, run: RunRecord) -> bool:
        if not self.arguments:
            return True
        encoded = arguments_as_json(run.request.arguments)
        if encoded is None:
            return False
        arguments = msgspec.json.decode(encoded)
        return all(_is_written_as(_value_at(arguments, name), text) for name, text in self.arguments.items())


def _is_written_as(value: object, text: str) -> bool:
    """Return whether a filter's text means `value`. People write a boolean as JSON or Python does."""
    return _text_of(value) == (text.lower() if isinstance(value, bool) else text)


def _value_at(value: object, name: str) -> object:
    for part in name.split("."):
        if isinstance(value, dict):
            value = value.get(part)
        elif isinstance(value, list) and _INDEX.fullmatch(part) and -len(value) <= int(part) < len(value):
            value = value[int(part)]
        else:
            return None
    return value


def _text_of(value: object) -> str | None:
    if isinstance(value, str):
        return value
    if isinstance(value, float):
        return f"{Decimal(repr(value)):f}"  # Without an exponent, as PostgreSQL writes it.
    if isinstance(value, (bool, int)):
        return msgspec.json.encode(value).decode()
    return None


def is_empty(given: RunFilter) -> bool:
    """Return whether a filter selects all runs."""
    return not any(given.values())


def parse_filter(given: RunFilter, *, now: float, after: str = "") -> Filter:
    """Check a filter. Raises `InvalidArgument`."""
    known = RunFilter.__annotations__
    for name in given.keys() - known.keys():
        raise InvalidArgument(f"runs cannot be filtered by {name!r}", hint=f"choose from: {', '.join(known)}")
    task, at, version = _checked_text("task", given.get("task", "")).partition("@")
    if at and not (task and version.isdecimal() and len(version) < 10):
        raise InvalidArgument(f"invalid task version in {given.get('task')!r}", hint="write checkout@2")
    error_type, fingerprints, error_text = _parse_error(_checked_text("error", given.get("error", "")))
    fingerprint, *excluded = fingerprints.split("-")
    attributes = given.get("attributes") or {}
    check_attributes(attributes)
    statuses = _parse_statuses(given.get("status") or tuple(Status))
    if error_type or error_text:  # Most runs have succeeded, and need not be read.
        statuses = tuple(status for status in statuses if status is not Status.DONE)
    return Filter(
        statuses=statuses,
        task=task,
        version=int(version) if at else None,
        queue=_checked_text("queue", given.get("queue", "")),
        error_type=error_type,
        error_text=error_text,
        fingerprint=fingerprint,
        excluded_fingerprints=tuple(excluded),
        arguments=_parse_arguments(given.get("arguments") or {}),
        attributes=attributes,
        since=_parse_time(given.get("since"), now, default=-math.inf),
        until=_parse_time(given.get("until"), now, default=math.inf),
        search=_checked_text("search", given.get("search", "")),
        top_level=_checked_flag("top_level", given.get("top_level", False)),
        after=Cursor.decode(after),
    )


def _checked_text(name: str, text: object) -> str:
    if not isinstance(text, str) or "\0" in text or text != text.encode(errors="replace").decode():
        raise InvalidArgument(f"{name} in a filter must be text, got {text!r:.60}")
    return text


def _checked_flag(name: str, flag: object) -> bool:
    if not isinstance(flag, bool):
        raise InvalidArgument(f"{name} in a filter must be True or False, got {flag!r:.60}")
    return flag


def _parse_statuses(given: object) -> tuple[Status, ...]:
    if isinstance(given, str) or not isinstance(given, Iterable):
        given = (given,)
    names = list(given)
    for name in names:
        if name not in tuple(Status):
            raise InvalidArgument(f"unknown status {name!r:.60}", hint=f"choose from: {', '.join(Status)}")
    return tuple(status for status in Status if status in names)


def _parse_error(error: str) -> tuple[str, str, str]:
    type_name, _, text = error.partition(":")
    type_name, at, fingerprints = type_name.strip().partition("@")
    if at and not (type_name and _FINGERPRINTS.fullmatch(fingerprints)):
        raise InvalidArgument(
            f"{error!r:.60} is not a group of errors, such as KeyError@1f0c9a2e",
            hint='to search the messages, begin with a colon: ": ada@example.com"',
        )
    type_name = class_name(type_name)
    text = text.strip()
    if " " in type_name or (error and not type_name and not text):
        raise InvalidArgument(
            f"{error!r:.60} does not begin with the type of an error",
            hint='write "KeyError", or with a part of the message "KeyError: vat", or for any type ": vat"',
        )
    return type_name, fingerprints, text


def _parse_arguments(given: object) -> dict[str, str]:
    if not isinstance(given, Mapping) or len(given) > _MAX_ARGUMENTS:
        raise InvalidArgument(
            f"the arguments in a filter must be a dict of at most {_MAX_ARGUMENTS} items, got {given!r:.60}"
        )
    arguments = {}
    for name, value in given.items():
        text = None
        with suppress(TypeError):
            text = _text_of(msgspec.to_builtins(value))
        if text is None:
            raise InvalidArgument(
                f"the argument {name!r} cannot be compared with {value!r:.60}",
                hint="give a string, a number or a boolean. Name a nested field with a dot: order.customer",
            )
        arguments[_checked_text("the name of an argument", name)] = _checked_text("an argument", text)
    return arguments


def _parse_time(given: object, now: float, *, default: float) -> float:
    if given is None or given == "":
        return default
    if isinstance(given, timedelta):
        return now - given.total_seconds()
    if isinstance(given, str):
        age_s = parse_age(given)
        if age_s is not None:
            return now - age_s
        with suppress(ValueError):
            given = datetime.fromisoformat(given)
    if not isinstance(given, datetime):
        raise InvalidArgument(f"invalid time {given!r:.60}", hint="write 30m, 2h or 7d, or 2027-01-31T09:00")
    return given.replace(tzinfo=given.tzinfo or UTC).timestamp()
