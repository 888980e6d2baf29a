"""Outbox rows: how a sender builds one without contacting the engine, and how the relay applies it."""

import math
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from ..codec import PayloadHook, text_digest
from ..effects import PLAIN
from ..effects.messages import warn_of_copy
from ..errors import NotFound
from ..kernel.authorization import Authorize
from ..kernel.runtime import Runtime
from ..maps.draft import Draft
from ..maps.staged import Destinations, Serialized, Staged
from ..ports import Entropy
from ..ports.clock import Clock
from ..ports.context import CURRENT, Call, Carrier, Metadata
from ..runs.client import Runs
from ..runs.mailbox import SignalMessage
from ..runs.options import RunOptions
from ..runs.payloads import check_size
from ..runs.starting import Start, draft_start
from ..runs.state import path_of
from ..system import SystemClock, SystemEntropy
from ..tasks.handle import Handle, defer_as_caller
from ..tasks.hooks import with_context
from ..tasks.workflow import AnyTemplate, DeclaredWorkflow, Workflow
from ..telemetry.tracing import forwarded_metadata, resumed
from .resends import Equals, Resends

_encode = msgspec.msgpack.Encoder().encode


class OutboxRow(NamedTuple):
    """The columns of an outbox row that the sender fills in."""

    token: str
    lane: str
    subject: str
    body: bytes


class _Start(msgspec.Struct, frozen=True, tag="start"):
    arguments: bytes
    message: SignalMessage | None
    id: str
    at: datetime | None
    queue: str
    key: str
    priority: int
    attributes: Mapping[str, str]
    timeout_s: float | None
    expires: datetime | float | None
    unique: bool = False
    debounce_s: float = 0.0
    longest_s: float = math.inf
    is_generated: bool = False
    """Whether nobody will send the id again."""
    receipt: str = ""
    expires_s: float | None = None
    """See `Start.expires_s`."""


class _Signal(msgspec.Struct, frozen=True, tag="signal"):
    id: str
    message: SignalMessage


class _Message(msgspec.Struct, frozen=True, tag="message"):
    payload: bytes
    id: str = ""
    """Identifies a message that its sender may send again. See `resends.py`."""


_Content = _Start | _Signal | _Message


class _RowBody(msgspec.Struct, frozen=True, omit_defaults=True):
    """The contents of an outbox row's `body` column."""

    name: str
    """The name of the workflow, or the address of the `Destination`."""
    content: bytes
    """A `_Start`, `_Signal` or `_Message`, encoded by the payload codec."""
    context: Carrier | None
    """The sender's trace context and principal."""
    equals: Equals | None = None


_read_body = msgspec.msgpack.Decoder(_RowBody).decode
_read_content = msgspec.msgpack.Decoder(_Content).decode


def lane_of(name: str) -> str:
    """Return the lane for a run's path or a destination's key. Rows in the same lane keep their order."""
    return text_digest(name)


def checked_start(
    authorize: Authorize, template: AnyTemplate, args: tuple[object, ...], kwargs: dict[str, object]
) -> Start:
    """Authorize and encode a start without the engine. Raises the same errors as `task.start`."""
    workflow = template.workflow
    options = template.options
    given = workflow.authorize_start(authorize, options.id, args, kwargs)
    arguments = workflow.encode_call(args, kwargs)
    check_size(arguments)
    options.begins_at(SystemClock().time())  # Raises if that is too late.
    id_ = options.id or _entropy().identifier()
    start = Start(
        workflow,
        id_,
        arguments,
        workflow.digest_of(given),
        options,
        template.message,
        is_unique=not options.id,
    )
    return with_context(workflow.presence, start)


def of_start(hook: PayloadHook, start: Start, resends: Resends) -> OutboxRow:
    """Return the row that starts a run."""
    options = start.options
    now = datetime.fromtimestamp(SystemClock().time() + start.workflow.presence.skipped_s, UTC)
    at = now + timedelta(seconds=options.after_s) if options.after_s else options.at
    expires = options.expires
    expires_s = None
    if isinstance(expires, (int, float)) and not options.debounce_s:
        expires_s = expires
        expires = max(now, at or now) + timedelta(seconds=expires_s)
    content = _Start(
        start.arguments, start.message, start.id, at, "" if options.queue is None else options.queue.name,
        options.key, options.priority, options.attributes, options.timeout_s, expires, options.unique,
        options.debounce_s, options.longest_s, start.is_unique, start.receipt, expires_s,
    )  # fmt: skip
    equals = resends.equals_of(start.id if start.message is None else start.message.id)
    return _row(hook, start.workflow.name, content, start.path, f"start {start.path}", equals=equals)


def of_signal(run: Handle[Any], message: SignalMessage, resends: Resends) -> OutboxRow:
    """Return the row that sends a signal."""
    return _row(
        run._workflow.payload_hook,
        run._workflow.name,
        _Signal(run.id, message),
        run.path,
        f"signal {message.name} to {run.path}",
        equals=resends.equals_of(message.id),
    )


def of_message(hook: PayloadHook, message: Serialized, id_: str, resends: Resends) -> OutboxRow:
    """Return the row that sends a `Staged` message."""
    address = message.destination.address
    lane = message.key and f"{address} {message.key}"
    content = _Message(message.payload, id_)
    return _row(hook, address, content, lane, f"send to {address}", equals=resends.equals_of(id_))


def _row(
    hook: PayloadHook, name: str, content: object, ordered_by: str, subject: str, *, equals: Equals | None
) -> OutboxRow:
    token = f"t{int(_clock().time()):010}{_entropy().secret(16).hex()}"
    envelope = _RowBody(name, hook.encode(_encode(content)), forwarded_metadata().context, equals)
    return OutboxRow(token, lane_of(ordered_by or token), subject, _encode(envelope))


def time_in(token: str) -> float | None:
    """Return when a row was written. The token holds that, so that the table needs no new column.

    The tokens of older rows are only random.
    """
    return int(token[1:11]) if token.startswith("t") else None


def _clock() -> Clock:
    here = CURRENT.get(None)
    return (here and here.bindings.get(Clock)) or SystemClock()


def _entropy() -> Entropy:
    here = CURRENT.get(None)
    return (here and here.bindings.get(Entropy)) or SystemEntropy()


def arguments_in(hook: PayloadHook, body: bytes) -> bytes:
    """Return the encoded arguments in a row that starts a run."""
    return msgspec.msgpack.decode(hook.decode(_read_body(body).content), type=_Start).arguments


def is_plain_start(hook: PayloadHook, body: bytes) -> bool:
    """Return whether a row is a start without `unique`, debouncing or a signal, which its id deduplicates."""
    content = _read_content(hook.decode(_read_body(body).content))
    if not isinstance(content, _Start):
        return False
    return content.message is None and not content.unique and not content.debounce_s


def stage(runtime: Runtime, draft: Draft, body: bytes) -> str:
    """Add a row's action to `draft`, on behalf of the sender. Return the path of the row's run, if any."""
    envelope = _read_body(body)
    content = _read_content(runtime.app._payload_hook.decode(envelope.content))
    call = Call(runtime.name, runtime.bindings, None, Metadata(envelope.context))
    with CURRENT.set(call), resumed(envelope.context):
        if envelope.equals is None:
            _stage_content(runtime, draft, envelope.name, content)
        else:
            defer_as_caller(draft, partial(_stage_one_of_equals, runtime, envelope, content))
    return "" if isinstance(content, _Message) else path_of(envelope.name, content.id)


async def _stage_one_of_equals(runtime: Runtime, envelope: _RowBody, content: _Content, draft: Draft) -> None:
    """Stage a row that may equal others of its sender. After several, a retry's row counts as new."""
    assert envelope.equals is not None  # noqa: S101 - the caller has looked
    runs = runtime.bindings[Runs]
    several = runs.keys.sent + envelope.equals.key
    if await draft.read(several) is None:
        if envelope.equals.is_repeat:
            await draft.retain(several, b"", runs.retention)
    elif envelope.equals.is_retry:
        warn_of_copy(envelope.name)
        content = await _as_new(runs, draft, envelope.name, content)
    _stage_content(runtime, draft, envelope.name, content)
    await draft.prepare()  # At once, because the later rows of the batch must not overtake this one.


async def _as_new(runs: Runs, draft: Draft, name: str, content: _Content) -> _Content:
    """Return `content` without the id by which the engine would drop it as a copy."""
    if isinstance(content, _Message):
        return replace(content, id="")
    run = await runs.read_in(draft, path_of(name, content.id))
    if run is None:
        return content
    if content.message is None:
        return replace(content, id=runs.entropy.identifier(), is_generated=True)
    if run.has_ended:  # It would refuse a new signal, and the row would be stuck.
        return content
    return replace(content, message=replace(content.message, id=""))


def _stage_content(runtime: Runtime, draft: Draft, name: str, content: _Content) -> None:
    if isinstance(content, _Message):
        destination = runtime.app.state(Destinations).get(name)
        if destination is None:
            raise NotFound(f"this version of the program declares no {name}")
        _stage_message(runtime, draft, destination.restore(content.payload), content.id)
        return
    workflow = runtime.app.declared(Workflow).get(name)
    if workflow is None:
        raise NotFound(f"this version of the program declares no workflow {name!r}")
    if isinstance(content, _Start):
        _stage_start(draft, workflow._definition, content)
    else:
        Handle(workflow._definition, content.id)._staged(draft, content.message)


async def apply_row(runtime: Runtime, body: bytes) -> None:
    """Commit a row's action. Does nothing if the row's run was changed concurrently."""
    draft = Draft(runtime.ports.store)
    stage(runtime, draft, body)
    await draft.prepare()
    await runtime.bindings[Runs].commit(draft, PLAIN)


def _stage_message(runtime: Runtime, draft: Draft, message: Staged, id_: str) -> None:
    if not id_:
        message.stage(draft)
        return

    async def stage_once(draft: Draft) -> None:
        if await _is_first_copy(runtime.bindings[Runs], draft, id_):
            message.stage(draft)

    defer_as_caller(draft, stage_once)


async def _is_first_copy(runs: Runs, draft: Draft, id_: str) -> bool:
    receipt = runs.keys.sent + id_
    if await draft.read(receipt) is not None:
        return False
    await draft.retain(receipt, b"", runs.retention)
    return True


async def _draft_start_once(runs: Runs, draft: Draft, start: Start) -> None:
    if not start.receipt or await _is_first_copy(runs, draft, start.receipt):
        await draft_start(runs, draft, start)


def _stage_start(draft: Draft, workflow: DeclaredWorkflow[..., Any], start: _Start) -> None:
    queue = workflow.runs().queues.get(start.queue)
    if queue is None and start.queue:
        raise NotFound(f"this version of the program declares no queue {start.queue!r}")
    chosen: dict[str, Any] = asdict(start) | {"queue": queue}
    arguments = chosen.pop("arguments")
    workflow.check(arguments)
    message = chosen.pop("message")
    is_generated = chosen.pop("is_generated")
    receipt = chosen.pop("receipt")
    expires_s = chosen.pop("expires_s")
    given = asdict(workflow.arguments.decode(arguments))
    run = workflow.to_start((), given, RunOptions(**chosen), message, start.id)
    # Decoding drops the searchable arguments of a Celery task.
    run = replace(
        run, arguments=arguments, has_generated_id=is_generated, receipt=receipt, expires_s=expires_s
    )
    defer_as_caller(draft, partial(_draft_start_once, workflow.runs(), start=run))
