"""Runs and Celery messages as Coterie 0.2 stored them, and their conversion. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from coterie._core.codec import record_decoder
from coterie._core.codec.payloads import PayloadHook
from coterie._core.errors import CorruptData
from coterie._core.ports.context import Carrier
from coterie._core.runs.causes import Cause
from coterie._core.runs.columns import OPAQUE
from coterie._core.runs.state import (
    Chunk,
    Ownership,
    Parent,
    Routing,
    RunOutcome,
    RunProgress,
    RunRecord,
    RunRequest,
    Status,
    Wait,
    encode,
)

__all__ = ["convert_celery_arguments", "convert_outbox_row", "convert_run", "is_old", "read_old_run"]

_SHORT_NAMES = {
    "workflow": "w", "id": "i", "arguments": "a", "digest": "d", "created": "c", "salt": "t", "pool": "p",
    "status": "s", "node": "n", "claims": "l", "began": "b", "journal": "j", "result": "r", "ended": "e",
}  # fmt: skip
_MAP_HEADERS = {*range(0x80, 0x90), 0xDE}
"""The first bytes of a map in MessagePack."""


class _OldChunk(msgspec.Struct, array_like=True):
    batch: str
    first: int
    inputs: int
    failed: int = 0


class _OldRun(msgspec.Struct, kw_only=True, rename=_SHORT_NAMES.get):
    """The fields of 0.2's `RunHead` that are still needed."""

    workflow: str
    id: str
    arguments: bytes
    digest: bytes
    created: float
    status: str
    salt: float = 0
    parent: Parent | None = None
    chunk: _OldChunk | None = None
    patches: tuple[str, ...] = ()
    attributes: Mapping[str, str] = {}
    context: Carrier | None = None
    timeout_s: float = 0
    deadline: float = 0
    expires: float = 0
    keep_s: float | None = None
    unique: bool = False
    pool: str = ""
    queue: str = ""
    key: str = ""
    priority: int = 0
    lenders: Mapping[str, str] = {}
    due: float = 0
    ready: bool = False
    signals: tuple[str, ...] = ()
    slot: str = ""
    node: str = ""
    claims: int = 0
    is_orphaned: bool = False
    takeovers: int = 0
    recorded: int = 0
    idle: bool = False
    began: float = 0
    turn: int = 0
    journal: bytes = b""
    pivot: str = ""
    cause: Cause | None = None
    error: str = ""
    mismatch: str = ""
    was_parked: bool = False
    result: bytes = b""
    attempts: int = 1
    unread: Mapping[str, int] = {}
    ended: float = 0


read_old_run = record_decoder(_OldRun, "a run of Coterie 0.2")


def is_old(value: bytes) -> bool:
    """Return whether a run's record has not been converted yet. Old records are maps, and new ones arrays."""
    return bool(value) and value[0] in _MAP_HEADERS


def convert_run(old: _OldRun, *, is_task: bool = False) -> RunRecord:
    """Return the new record. It keeps `created`, `salt` and `turn`, on which idempotency keys depend."""
    status, wait = _status_of(old, is_task=is_task)
    began = old.began
    if old.idle and not old.journal:  # 0.2 also set `began` when it claimed a run only to cancel it.
        began = 0
    lender = old.lenders.get(old.queue, "")
    if not old.slot.endswith(f"/{lender}"):
        lender = ""
    return RunRecord(
        workflow=old.workflow,
        id=old.id,
        status=status,
        wait=wait,
        request=_request_of(old),
        routing=Routing(
            pool=old.pool, queue=old.queue, key=old.key, priority=old.priority, lenders=old.lenders
        ),
        ownership=Ownership(
            node=old.node,
            claims=old.claims,
            has_slot=bool(old.slot),
            lender=lender,
            was_interrupted=old.is_orphaned or old.status == "running",
            takeovers=old.takeovers,
            entries_at_limit=old.recorded,
        ),
        progress=RunProgress(
            began=began, journal=old.journal, attempts=old.attempts, generation=old.turn, pivot=old.pivot
        ),
        outcome=_outcome_of(old, status),
    )


def _status_of(old: _OldRun, *, is_task: bool) -> tuple[Status, Wait]:
    if old.status == "running":  # Its node was killed.
        return Status.QUEUED, Wait(queued_at=old.began or old.created)
    if old.status != "due":
        return Status(old.status), Wait()
    if old.ready:
        return Status.QUEUED, Wait(queued_at=old.due)
    wait = Wait(wake_at=old.due, signals=old.signals)
    if not old.began:
        return Status.SCHEDULED, wait
    if is_task:
        return Status.RETRYING, wait
    return Status.WAITING, wait


def _request_of(old: _OldRun) -> RunRequest:
    chunk = None
    if old.chunk is not None:
        chunk = Chunk(old.chunk.batch, old.chunk.first, old.chunk.inputs)
    return RunRequest(
        arguments=old.arguments,
        digest=old.digest,
        created=old.created,
        salt=old.salt,
        context=old.context,
        attributes=old.attributes,
        patches=old.patches,
        parent=old.parent,
        chunk=chunk,
        unique=old.unique,
        keep_s=old.keep_s,
        timeout_s=old.timeout_s,
        deadline=old.deadline,
        expires=old.expires,
    )


def _outcome_of(old: _OldRun, status: Status) -> RunOutcome:
    """0.2 discarded a failed task's journal. `has_whole_journal` stays false, so `retry` refuses it."""
    cause = old.cause
    if cause is not None:
        cause = replace(cause, preserved=b"")  # 0.2 stored it without the payload codec.
    error = old.error
    if status is Status.RETRYING:
        error = "Unknown: Coterie 0.2 did not store the error of this attempt"
    return RunOutcome(
        ended=old.ended,
        result=old.result,
        cause=cause,
        error=error,
        mismatch=old.mismatch,
        was_parked=old.was_parked,
        failed_inputs=old.chunk.failed if old.chunk else 0,
        unread=old.unread,
    )


def convert_celery_arguments(arguments: bytes) -> bytes | None:
    """Return the new form of the arguments of a Celery task's run, or None for any other arguments."""
    decoded: Any = msgspec.msgpack.decode(arguments) if arguments else None
    match decoded:
        case {"message": {"task": _, "task_id": _, "key": _, "queue": _, "content": _} as message}:
            return encode({OPAQUE: message})
    return None


def convert_outbox_row(encoded: bytes, hook: PayloadHook) -> bytes | None:
    """Return the new body of a row with an old Celery message, or None for any other row."""
    try:
        body = msgspec.msgpack.decode(encoded, type=dict)
        content = msgspec.msgpack.decode(hook.decode(body.get("content", b"")), type=dict)
        arguments = convert_celery_arguments(content.get("arguments", b""))
    except (msgspec.DecodeError, CorruptData):  # A node reports a row that it cannot read, and keeps it.
        return None
    if arguments is None:
        return None
    content["arguments"] = arguments
    body["content"] = hook.encode(encode(content))
    return encode(body)
