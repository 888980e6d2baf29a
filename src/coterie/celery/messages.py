"""Converts a Celery message into the argument of a run, and derives the id of that run.

Some work that sends messages may be repeated after a crash: a tick of beat, or the callbacks that follow a
transaction. The repeated messages get the same run ids as before, so each message starts only one run.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import msgspec
from celery.utils.functional import maybe_list
from kombu.utils import json

from coterie._core.codec import text_digest
from coterie._core.system.entropy import SystemEntropy

__all__ = [
    "ORIGIN",
    "CeleryMessage",
    "Origin",
    "digest",
    "message_of",
    "queue_name",
    "revocations_of",
    "revoked_by",
]

_NOT_IN_NAMES = re.compile(r"[^A-Za-z0-9_-]")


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
    has_time_limit: bool = False

    @property
    def run_id(self) -> str:
        """The id of the run that executes this message."""
        return f"{self.key}.{self.retries}" if self.retries else self.key

    @property
    def has_new_run_id(self) -> bool:
        """Whether `message_of` has drawn the key at random, so that no other message has this `run_id`."""
        return not self.retries and self.key.startswith(f"{self.task_id[:40]}-")


@dataclass
class Origin:
    """The work that is currently sending messages: a tick of beat, or the Celery task in `request`."""

    key: str
    is_repeatable: Callable[[], bool]
    """Returns whether another attempt at this work would send the same messages from this point on."""
    request: Any = None
    is_transaction: bool = False
    successors: list[CeleryMessage] = field(default_factory=list)
    """The task's retry or replacement messages.

    They are held until the task finishes, so that a rollback of the task's transaction cannot discard them.
    """
    failure: Exception | None = None
    """The error that prevented a message from being sent. Celery's scheduler would only log it."""
    _sent: Counter[str] = field(default_factory=Counter)

    def is_replaced_by(self, headers: dict[str, Any]) -> bool:
        """Return whether the message with these headers is a retry or replacement of the running task."""
        return self.request is not None and (
            headers["id"] == self.request.id
            or headers.get("replaced_task_nesting", 0) > self.request.replaced_task_nesting
        )

    def key_for(self, headers: dict[str, Any]) -> str | None:
        """Return a deterministic key for a message, or None if the message should get a random key."""
        if self.request is not None:
            retry = self.request.id, self.request.type, self.request.request_dict.get("retries", 0) + 1
            if (headers["id"], headers["task"], headers.get("retries")) == retry:
                return self.key
        if not self.is_repeatable():
            return None
        self._sent[headers["task"]] += 1
        return digest(self.key, headers["task"], self._sent[headers["task"]])


ORIGIN: ContextVar[Origin | None] = ContextVar("coterie.celery.origin", default=None)


def message_of(published: dict[str, Any], queue: str, priority: int) -> CeleryMessage:
    """Build a `CeleryMessage` from a message that kombu has published to a queue."""
    headers, origin = published["headers"], ORIGIN.get()
    task_id = str(headers["id"])
    return CeleryMessage(
        task=headers["task"],
        task_id=task_id,
        key=(origin and origin.key_for(headers)) or f"{task_id[:40]}-{SystemEntropy().secret(6).hex()}",
        queue=queue_name(queue),
        content=json.dumps(published),
        retries=headers.get("retries") or 0,
        priority=priority,
        eta=datetime.fromisoformat(headers["eta"]).astimezone() if headers.get("eta") else None,
        has_time_limit=any(headers.get("timelimit") or ()),
    )


def revocations_of(message: CeleryMessage) -> list[str]:
    """Return the keys in the revocation map that would revoke a message, by its id or by its stamps."""
    keys = [digest(message.task_id)]
    if '"stamps": {}' not in message.content:  # Most messages have no stamps, so skip decoding them.
        stamps = json.loads(message.content)["headers"].get("stamps") or {}
        keys += [digest(name, value) for name, values in stamps.items() for value in maybe_list(values) or ()]
    return keys


def revoked_by(command: dict[str, Any]) -> list[str]:
    """Return the keys that a control command adds to the revocation map. See `revocations_of`."""
    arguments = command["arguments"]
    if command["method"] == "revoke":
        return [digest(str(each)) for each in maybe_list(arguments["task_id"]) or ()]
    if command["method"] == "revoke_by_stamped_headers":
        return [
            digest(name, each) for name, values in arguments["headers"].items() for each in maybe_list(values)
        ]
    return []


def queue_name(name: str) -> str:
    """Return Coterie's name for a Celery queue: `mail.bulk` becomes `mail-bulk`."""
    name = _NOT_IN_NAMES.sub("-", name)
    return (name if name[:1].isalpha() else f"q{name}")[:64]


def digest(*parts: object) -> str:
    """Return a stable hash of `parts`, for use as a key."""
    return text_digest(repr(parts))
