"""Converts a Celery message into the argument of a run, and derives the id of that run.

Some messages are sent again after a crash: a task's retry, and the callbacks that follow a transaction. They
get the same run ids as before, so each starts only one run.
"""

import re
from collections import Counter
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import msgspec
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu.utils import json
from msgspec.structs import replace

from coterie._core.codec import text_digest
from coterie._core.ranges import DAY_S
from coterie._core.runs.columns import OPAQUE
from coterie._core.sql.once import Once
from coterie._core.storage.names import quoted
from coterie._core.system.entropy import SystemEntropy

_NOT_IN_NAMES = re.compile(r"[^A-Za-z0-9_-]")
_RANDOM_SUFFIX = re.compile(r"-[0-9a-f]{12}$")
"""The end of a key that `message_of` has generated at random."""


class CeleryMessage(msgspec.Struct, frozen=True, omit_defaults=True):
    """One message for a Celery task. The fields other than `content` let a node route the message."""

    task: str
    task_id: str
    key: str
    """An identifier that only this message and its retries share.

    `task_id` cannot serve this purpose, because Celery lets applications reuse an id.
    """
    queue: str
    content: str
    """The kombu message, as JSON. Only the code that runs the task decodes the message's body."""
    retries: int = 0
    priority: int = 0
    eta: datetime | None = None
    arguments: dict[str, Any] = {}
    """A summary of the task's arguments by name, only for display and search."""
    is_in_chord: bool = False

    @property
    def run_id(self) -> str:
        """The id of the run that executes this message."""
        return f"{self.key}.{self.retries}" if self.retries else self.key

    def as_arguments(self) -> bytes:
        """Return the arguments of the run: a map with the items of `arguments` and the message itself."""
        return msgspec.msgpack.encode({**self.arguments, OPAQUE: replace(self, arguments={})})

    def without_eta(self) -> CeleryMessage:
        """Return a copy that Celery's worker executes as soon as it gets it."""
        return replace(self.without_header("eta"), eta=None)

    def without_header(self, name: str) -> CeleryMessage:
        """Return a copy in which one of Celery's headers is unset."""
        published = json.loads(self.content)
        published["headers"][name] = None
        return replace(self, content=json.dumps(published))

    @property
    def has_new_run_id(self) -> bool:
        """Whether `run_id` was generated at random for this message, so that no other message has it."""
        return not self.retries and self.key.startswith(f"{self.task_id[:40]}-")


@dataclass
class Origin:
    """The running Celery task, as the sender of further messages.

    `key` and `headers` come from the message that started the task.
    """

    key: str
    headers: Mapping[str, Any]
    transaction: Once | None = None
    """Tracks whether the task's SQL transaction has committed. None unless it is a `@db.transaction`."""
    successors: list[CeleryMessage] = field(default_factory=list)
    """The task's retry or replacement messages.

    They are held until the task finishes, so that a rollback of the task's transaction cannot discard them.
    """
    _sent: Counter[str] = field(default_factory=Counter)

    @property
    def is_in_transaction(self) -> bool:
        """Whether the task is a transaction that may still be rolled back."""
        return self.transaction is not None and not self.transaction.has_committed

    def is_replaced_by(self, headers: Mapping[str, Any]) -> bool:
        """Return whether the message with these headers is a retry or replacement of the task."""
        nesting = "replaced_task_nesting"
        return bool(
            headers["id"] == self.headers["id"] or headers.get(nesting, 0) > self.headers.get(nesting, 0)
        )

    def key_for(self, headers: Mapping[str, Any]) -> str | None:
        """Return a deterministic key for a message, or None if the message should get a random key."""
        own = self.headers
        is_same_task = headers["id"] == own["id"] and headers["task"] == own["task"]
        if is_same_task and headers.get("retries") == own.get("retries", 0) + 1:
            return self.key
        if self.transaction is None or self.is_in_transaction:
            return None
        self._sent[headers["task"]] += 1
        return digest(self.key, headers["task"], self._sent[headers["task"]])


ORIGIN: ContextVar[Origin | None] = ContextVar("coterie.celery.origin", default=None)


def message_of(
    published: dict[str, Any], queue: str, priority: int, arguments: dict[str, object], *, is_in_chord: bool
) -> CeleryMessage:
    """Build a `CeleryMessage` from a message that kombu has published to a queue."""
    headers = published["headers"]
    task_id = str(headers["id"])
    origin = ORIGIN.get()
    key = None
    if origin is not None:
        key = origin.key_for(headers)
    return CeleryMessage(
        task=headers["task"],
        task_id=task_id,
        key=key or f"{task_id[:40]}-{SystemEntropy().secret(6).hex()}",
        queue=queue_name(queue),
        content=json.dumps(published),
        retries=headers.get("retries") or 0,
        priority=priority,
        eta=maybe_make_aware(maybe_iso8601(headers["eta"])).astimezone() if headers.get("eta") else None,
        arguments=arguments,
        is_in_chord=is_in_chord,
    )


def default_keep_s(path: str) -> float | None:
    """Return how long a successful run is retained, or None if its id must keep deduplicating a resend."""
    if _RANDOM_SUFFIX.search(path):
        return DAY_S
    return None


def run_name(task: str) -> str:
    """Return the Coterie name for a Celery task's runs, escaping `/` and the version separator `@`."""
    return quoted(task).replace("@", "%40")


def queue_name(name: str) -> str:
    """Return Coterie's name for a Celery queue: `mail.bulk` becomes `mail-bulk`."""
    name = _NOT_IN_NAMES.sub("-", name)
    return (name if name[:1].isalpha() else f"q{name}")[:64]


def digest(*parts: object) -> str:
    """Return a stable hash of `parts`, for use as a key."""
    return text_digest(repr(parts))
