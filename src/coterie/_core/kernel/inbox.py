"""Messages to nodes that travel through the Store, so that no process has to reach another.

There are two kinds of message, both under `<app>/inbox/`:

    hints/<kind>/<subject>    tells all nodes that there is work; a newer hint overwrites an older one
    to/<node>/<id>            a request to one node, which replaces it with
    responses/<id>            its response

Nodes watch the hints and their own requests. The sender of a request polls for the response. Any message may
be lost, so messages are not synced to disk, and all work that a hint announces is also found by polling.
A sender that gives up deletes its request, which cancels the handler. Messages that nobody deletes expire.
"""

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial

import msgspec

from ..codec import PLAIN_PAYLOADS
from ..concurrency.background import Background, backoff_s
from ..effects import retry_during_outage
from ..errors import CoterieError, DeadlineExceeded, Unavailable
from ..ports.entropy import Entropy
from ..ports.store import Change, ChangeBatch, Check, Commit, Store
from ..storage.reading import follow
from ..storage.retention import Retention
from .declarations import Declarations

_log = logging.getLogger("coterie.node")

DELIVERY_S = 1.5
"""How long a message may take to arrive. Behind a connection pooler, an idle node polls once a second."""

_RETENTION_S = 600.0
_HINT_INTERVAL_S = 0.01
"""The pause between two commits of hints. Equal hints that are sent during the pause become one."""
_MAX_UNSENT_HINTS = 10_000
_FLUSH_S = 1.0
_RESPOND_S = 30.0
"""How long a node tries to store a response while the engine is unavailable."""


class _Request(msgspec.Struct, frozen=True):
    target: str
    body: bytes
    has_payloads: bool = False
    """Whether the payload codec is applied to this body, and to that of the response."""


class _Response(msgspec.Struct, frozen=True):
    body: bytes = b""
    error: str = ""


class Inbox:
    """Sends the messages of one process. After `listen`, it also receives those for the node `node_id`.

    `handlers` maps the target of a request to the function that returns its response.
    """

    def __init__(
        self,
        store: Store,
        entropy: Entropy,
        app: Declarations,
        *,
        node_id: str,
        handlers: Mapping[str, Callable[[bytes], Awaitable[bytes]]],
    ) -> None:
        self._payload_hook = app._payload_hook
        self._store = store
        self._entropy = entropy
        self._node_id = node_id
        self._handlers = handlers
        self._hints = f"{app.name}/inbox/hints/"
        self._requests = f"{app.name}/inbox/to/"
        self._responses = f"{app.name}/inbox/responses/"
        self._retention = Retention(store, _RETENTION_S)
        self._background = Background(entropy.random)
        self._hint_listeners: dict[str, Callable[[str, str], None]] = {}
        self._unsent_hints: dict[str, bytes] = {}
        self._sending: asyncio.Task[None] | None = None
        self._in_progress: dict[str, asyncio.Task[None]] = {}
        """The tasks that are handling requests, by the key of the request."""
        self._received: set[str] = set()
        """The keys of the stored requests that have been seen. A watch that restarts shows them again."""

    def listen(self) -> None:
        """Start receiving messages, including those that were sent a moment ago."""
        own_requests = f"{self._requests}{self._node_id}/"
        self._background.run("receiving hints", partial(follow, self._store, self._hints, self._on_hints))
        self._background.run(
            "receiving requests", partial(follow, self._store, own_requests, self._on_requests)
        )

    async def flush(self) -> None:
        """Wait briefly until hints and responses have been sent, because the process may be about to exit."""
        tasks = list(self._in_progress.values())
        if self._sending is not None:
            tasks.append(self._sending)
        if tasks:
            await asyncio.wait(tasks, timeout=_FLUSH_S)

    async def close(self) -> None:
        """Stop sending and receiving. Idempotent."""
        await self._background.stop()

    # Hints.

    def on_hint(self, kind: str, listener: Callable[[str, str], None]) -> None:
        """Call `listener(subject, text)` for each hint of this kind. It may get the same hint twice."""
        self._hint_listeners[kind] = listener

    def send_hint(self, kind: str, subject: str = "", text: str = "") -> None:
        """Send a hint to all other nodes, in the background. `kind` must not contain a slash."""
        if len(self._unsent_hints) < _MAX_UNSENT_HINTS:
            self._unsent_hints[f"{self._hints}{kind}/{subject}"] = f"{self._node_id} {text}".encode()
        if self._sending is None or self._sending.done():
            self._sending = self._background.run("sending hints", self._send_hints)

    async def _send_hints(self) -> None:
        while self._unsent_hints:
            keys = list(itertools.islice(self._unsent_hints, self._store.guarantees.max_commit_keys))
            hints = {key: self._unsent_hints.pop(key) for key in keys}
            with suppress(CoterieError):
                await self._write(hints)
            await asyncio.sleep(_HINT_INTERVAL_S)

    def _on_hints(self, batch: ChangeBatch) -> None:
        for change in batch.changes:
            if change.value is None:
                continue
            kind, _, subject = change.key.removeprefix(self._hints).partition("/")
            sender, _, text = change.value.decode(errors="replace").partition(" ")
            if sender != self._node_id and kind in self._hint_listeners:
                self._hint_listeners[kind](subject, text)

    # Requests.

    async def request(
        self, node_id: str, target: str, body: bytes, *, timeout_s: float, has_payloads: bool = False
    ) -> bytes:
        """Send a request to a node, and return the response. The node handles it at most once.

        Raises `DeadlineExceeded` if there is no response in time, and `Unavailable` if the handler fails.
        """
        hook = self._payload_hook if has_payloads else PLAIN_PAYLOADS
        request = _Request(target, hook.encode(body), has_payloads)
        try:
            async with asyncio.timeout(timeout_s):
                if node_id == self._node_id:
                    response = await self._handle(request)
                else:
                    response = await self._exchange(node_id, request)
        except TimeoutError:
            raise DeadlineExceeded(f"the node {node_id} did not respond within {timeout_s:g} s") from None
        if response.error:
            raise Unavailable(response.error)
        return hook.decode_result(response.body)

    async def _exchange(self, node_id: str, request: _Request) -> _Response:
        id_ = self._entropy.identifier()
        request_key = f"{self._requests}{node_id}/{id_}"
        response_key = self._responses + id_
        try:
            await self._write({request_key: msgspec.msgpack.encode(request)})
            return await self._poll(response_key)
        finally:
            self._background.run("deleting a request", partial(self._delete, request_key, response_key))

    async def _poll(self, key: str) -> _Response:
        polls = 0
        while True:
            await asyncio.sleep(backoff_s(polls, first_s=0.005, longest_s=0.1))
            with suppress(Unavailable):  # The request is on its way, so an error must not say `not_applied`.
                entry = await self._store.get(key)
                if entry is not None:
                    return msgspec.msgpack.decode(entry.value, type=_Response)
            polls += 1

    async def _delete(self, *keys: str) -> None:
        with suppress(CoterieError):
            await self._store.commit(Commit(deletes=keys))

    def _on_requests(self, batch: ChangeBatch) -> None:
        if batch.snapshot:
            self._received.intersection_update(change.key for change in batch.changes)
        for change in batch.changes:
            if change.value is None:
                self._received.discard(change.key)
                if change.key in self._in_progress:
                    self._in_progress[change.key].cancel()
            elif change.key not in self._received:
                self._received.add(change.key)
                task = self._background.run("responding to a request", partial(self._respond, change))
                task.add_done_callback(partial(self._forget, change.key))
                self._in_progress[change.key] = task

    def _forget(self, key: str, _task: asyncio.Task[None]) -> None:
        del self._in_progress[key]

    async def _respond(self, change: Change) -> None:
        response_key = self._responses + change.key.rpartition("/")[2]
        # After an error, the sender runs into its timeout. A conflict means that it has already done so.
        with suppress(CoterieError, msgspec.DecodeError):
            request = msgspec.msgpack.decode(change.value or b"", type=_Request)
            response = msgspec.msgpack.encode(await self._handle(request))
            if len(response) > self._store.guarantees.max_value_bytes:
                response = msgspec.msgpack.encode(_Response(error="the response is too large for the engine"))
            write = partial(self._write, {response_key: response}, (Check(change.key, change.version),))
            with suppress(TimeoutError):
                async with asyncio.timeout(_RESPOND_S):
                    await retry_during_outage(write, self._entropy.random)

    async def _handle(self, request: _Request) -> _Response:
        if request.target not in self._handlers:
            return _Response(error=f"the node has no handler for {request.target!r}")
        hook = self._payload_hook if request.has_payloads else PLAIN_PAYLOADS
        try:
            response = await self._handlers[request.target](hook.decode(request.body))
            return _Response(hook.encode(response))
        except CoterieError as error:
            return _Response(error=error.message)
        except Exception as error:  # noqa: BLE001 - the sender is waiting, whatever it is
            _log.exception("handling the request %r failed", request.target)
            return _Response(error=f"the request has failed with {type(error).__name__}")

    async def _write(self, messages: Mapping[str, bytes], replacing: tuple[Check, ...] = ()) -> None:
        """Store `messages` by key, and delete the entries in `replacing`, which must be unchanged.

        A deletion is durable, because a request that came back after a crash would be handled again.
        """
        deletes = tuple(check.key for check in replacing)
        await self._retention.put(messages, Commit(deletes=deletes, checks=replacing, relaxed=not deletes))
