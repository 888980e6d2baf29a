"""What a row of the outbox asks for: how it is written without an engine, and how a relay applies it."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec.structs import asdict

from ...errors import InvalidArgument, NotFound
from coterie.events.topic import Topic
from ...kernel import Runtime
from ...kernel.operations import Authorize
from ...kernel.telemetry.tracing import forwarded_metadata, resumed
from ...ports import Entropy
from ...ports.codec import UNENCODABLE, PayloadHook
from ...ports.context import CURRENT, Call, Metadata, save_session
from ...ports.system import SystemClock, SystemEntropy
from ...state.strong.draft import Draft
from ..workflows import Handle, Queue, Starter, Workflow
from ..workflows.options import Options
from ..workflows.payloads import check_size
from ..workflows.signals import Message
from ..workflows.workflow import defer_as_caller

__all__ = ["Row", "arguments_in", "is_plain_start", "lane_of", "of_event", "of_signal", "of_start", "stage"]

D = TypeVar("D")

_encode = msgspec.msgpack.Encoder().encode


class Row(NamedTuple):
    """The columns that a sender fills in."""

    token: str
    lane: str
    subject: str
    body: bytes


class _Start(msgspec.Struct, frozen=True, tag="start"):
    arguments: bytes
    message: Message | None
    id: str
    at: datetime | None
    queue: str
    key: str
    priority: int
    attributes: Mapping[str, str]
    timeout_s: float | None
    expires: datetime | None


class _Signal(msgspec.Struct, frozen=True, tag="signal"):
    id: str
    message: Message


class _Event(msgspec.Struct, frozen=True, tag="event"):
    value: bytes
    key: str | None


class _Letter(msgspec.Struct, frozen=True):
    """The body of a row."""

    topic: bool
    name: str
    """Of the topic or the workflow."""
    content: bytes
    """As the payload codec has encoded it."""
    metadata: Metadata
    seen: str
    """The causal context of the sender."""


_read_letter = msgspec.msgpack.Decoder(_Letter).decode
_read_content = msgspec.msgpack.Decoder(_Start | _Signal | _Event).decode


def lane_of(name: str) -> str:
    """Return the lane of a run with this path, or of a key of a topic."""
    return hashlib.blake2b(name.encode(), digest_size=16).hexdigest()


def of_start(
    authorize: Authorize, starter: Starter[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[Row, Handle[Any]]:
    """Return the row that starts a run, and the run's handle. Raises as a direct start would."""
    workflow, options = starter.workflow, starter.chosen
    workflow.authorize_start(authorize, options.id, args, kwargs)
    starter.check_staged()
    check_size(arguments := workflow.encode_call(args, kwargs))
    now = datetime.fromtimestamp(SystemClock().time(), UTC)
    options.due(now.timestamp())
    at = now + timedelta(seconds=options.after_s) if options.after_s else options.at
    expires = options.expires
    if isinstance(expires, int | float):
        expires = max(now, at or now) + timedelta(seconds=expires)
    handle, queue = Handle(workflow, options.id or _entropy().identifier()), options.queue
    start = _Start(
        arguments, starter.message, handle.id, at, "" if queue is None else queue.name,
        options.key, options.priority, options.attributes, options.timeout_s, expires,
    )  # fmt: skip
    return _row(workflow.payload_hook, workflow, start, handle.path, f"start {handle.path}"), handle


def of_signal(run: Handle[Any], message: Message) -> Row:
    """Return the row that sends a signal."""
    return _row(
        run.workflow.payload_hook,
        run.workflow,
        _Signal(run.id, message),
        run.path,
        f"signal {message.name} to {run.path}",
    )


def of_event(authorize: Authorize, hook: PayloadHook, topic: Topic[Any], event: Any, key: str | None) -> Row:
    """Return the row that publishes an event. Raises as `Topic.publish` would."""
    try:
        value = topic.codec.encode_valid(event)
    except UNENCODABLE as error:
        raise InvalidArgument(f"an event of the topic {topic.name!r}: {error}") from error
    ordered_by = topic.key_for(event, key, len(topic.payload_hook.encode(value)))
    authorize("publish", topic.ruled_as, ordered_by)
    return _row(
        hook,
        topic,
        _Event(value, key),
        ordered_by and f"{topic.name} {ordered_by}",
        f"publish to {topic.name}",
    )


def _entropy() -> Entropy:
    here = CURRENT.get(None)
    return (here and here.bindings.get(Entropy)) or SystemEntropy()


def _row(
    hook: PayloadHook, target: Workflow[..., Any] | Topic[Any], content: object, ordered_by: str, subject: str
) -> Row:
    token, encoded = _entropy().secret(16).hex(), hook.encode(_encode(content))
    letter = _Letter(isinstance(target, Topic), target.name, encoded, forwarded_metadata(), save_session())
    return Row(token, lane_of(ordered_by or token), subject, _encode(letter))


def arguments_in(hook: PayloadHook, body: bytes) -> bytes:
    """Return the encoded arguments in a row that starts a run."""
    return msgspec.msgpack.decode(hook.decode(_read_letter(body).content), type=_Start).arguments


def is_plain_start(hook: PayloadHook, body: bytes) -> bool:
    """Return whether a row starts a run and sends no signal, so that applying it again does nothing."""
    content = _read_content(hook.decode(_read_letter(body).content))
    return isinstance(content, _Start) and content.message is None


def stage(runtime: Runtime, draft: Draft, body: bytes) -> str:
    """Let `draft` do what a row asks for, on behalf of its sender. Return the path of its run, if any."""
    letter = _read_letter(body)
    target = (
        _declared(runtime, Topic, letter.name) if letter.topic else _declared(runtime, Workflow, letter.name)
    )
    encoded = runtime.app.payload_hook.decode(letter.content)
    session = runtime.sessions and runtime.sessions.start(letter.seen)
    before = CURRENT.set(Call(runtime.name, runtime.bindings, None, letter.metadata, session=session))
    try:
        with resumed(letter.metadata.trace):
            match target, _read_content(encoded):
                case Topic(), _Event(value, key):
                    write = target.staged(target.codec.decode(value), 0.0, key, ()).write

                    async def publish(draft: Draft) -> None:
                        draft.events.append(await write())

                    draft.defer(object(), publish)
                    return ""
                case Workflow(), _Signal(id_, message):
                    (run := Handle(target, id_)).staged(draft, message)
                    return run.path
                case Workflow(), _Start() as start:
                    return _stage_start(runtime, draft, target, start).path
        raise InvalidArgument(f"{target!r} cannot do what the row asks for")
    finally:
        CURRENT.reset(before)


def _stage_start(runtime: Runtime, draft: Draft, workflow: Workflow[..., Any], start: _Start) -> Handle[Any]:
    chosen = asdict(start) | {"queue": _declared(runtime, Queue, start.queue) if start.queue else None}
    workflow.check(arguments := chosen.pop("arguments"))
    message = chosen.pop("message")
    given = asdict(workflow.arguments.decode(arguments))
    run = workflow.to_start((), given, Options(**chosen), message, start.id)
    defer_as_caller(draft, partial(workflow.runs().draft_start, start=run))
    return Handle(workflow, start.id)


def _declared(runtime: Runtime, kind: type[Any], name: str) -> Any:
    if (found := runtime.app.declared(kind).get(name)) is None:
        raise NotFound(f"this version of the program declares no {kind.__name__.lower()} {name!r}")
    return found
