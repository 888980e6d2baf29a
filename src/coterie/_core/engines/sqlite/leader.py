"""The leader: the process that holds the writer lock and writes for itself and its followers."""

import asyncio
import socket
from collections.abc import Callable

from ...concurrency.forks import keep_from_children, return_to_children
from ...errors import ProtocolError, TooLarge
from ...ports.clock import Clock
from .batch import Applied
from .config import SqliteConfig
from .connection import (
    JoinSession,
    Message,
    MessageSocket,
    Notification,
    Results,
    Resync,
    Submit,
    Subscribe,
    Subscribed,
)
from .operations import Expire, FailedOperation, Result, failed, overloaded
from .sessions import decode_results
from .writer import Writer

_CLOSING_S = 1.0
"""How long followers may take to read the last results when the leader closes."""
_ACCEPT_ROUNDS = 10
"""The most event loop iterations that asyncio may need to turn an accepted socket into a connection."""
_RETRY_EXPIRY_S = 0.5
"""How long the leader waits before it retries expiring leases after a failure, such as a full disk."""


class _FollowerSession:
    """The leader's state for one follower, which survives reconnections."""

    __slots__ = ("last_seen", "peer", "pending", "results")

    def __init__(self) -> None:
        self.peer: _Peer | None = None
        """The follower's latest connection, or None while it is disconnected."""
        self.pending: set[int] = set()
        self.results: dict[int, Result] = {}
        """Results that the follower has not acknowledged, by number."""
        self.last_seen: float = 0.0


class _Peer(MessageSocket):
    """A connection from a follower."""

    def __init__(self, leader: WriteLeader) -> None:
        super().__init__()
        self._leader = leader
        self._session: _FollowerSession | None = None
        self._id = ""
        self._results: list[tuple[int, Result]] = []
        self._missed = False
        self._prefixes: tuple[str, ...] = ()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._leader.connections.add(self)

    def received(self, message: Message) -> None:
        if self._leader.closing:
            return  # The follower will resend the message to the next leader.
        match message:
            case Submit():
                self._submit(message)
            case Subscribe():
                self._prefixes = message.prefixes
                self.send(Subscribed(message.number))
            case JoinSession():
                self._join(message.session)
            case _:
                raise ProtocolError("protocol error: only the leader sends this message")

    def _join(self, id_: str) -> None:
        self._id = id_
        self._leader.forget_sessions()
        session = self._session = self._leader.sessions.setdefault(id_, _FollowerSession())
        if session.peer is not None and session.peer is not self:
            # The follower resends whatever is still buffered in the old connection. Reading from both
            # connections would apply those operations twice.
            session.peer.abort()
        session.peer = self
        self._leader.peers.add(self)
        self.send(Subscribed(0))

    def _submit(self, message: Submit) -> None:
        session = self._session
        if session is None or isinstance(message.operation, Expire):
            raise ProtocolError("protocol error: this process is not allowed to submit this operation")
        results = session.results
        for number in [number for number in results if number <= message.acknowledged]:
            del results[number]
        known = results.get(message.number)
        if known is not None:
            self.answer(message.number, known)  # A resend: the follower never got the result.
        elif message.number not in session.pending:
            session.pending.add(message.number)
            self._leader.submit_remote(message, self._id, session)

    def answer(self, number: int, result: Result) -> None:
        """Send a result, batched with the other results of this event loop iteration."""
        if not self._results:
            self.loop.call_soon(self._send_results)
        self._results.append((number, result))

    def _send_results(self) -> None:
        results, self._results = self._results, []
        self.send(Results(results))

    def notify(self, applied: Applied) -> None:
        """Send the part of `applied` that the follower subscribes to."""
        commits = [
            (revision, [(change.key, change.value) for change in changes])
            for revision, changes in (applied.changes(self._prefixes) if self._prefixes else ())
        ]
        if not commits and not applied.appended:
            return
        if self.congested:
            self._missed = True
            return
        appended = [(topic, partition, end) for (topic, partition), end in applied.appended.items()]
        try:
            self.send(Notification(commits, appended))
        except TooLarge:
            self.send(Resync())

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._missed:
            self._missed = False
            self.send(Resync())

    def ended(self) -> None:
        self._leader.connections.discard(self)
        self._leader.peers.discard(self)
        if self._session is not None and self._session.peer is self:
            self._session.peer = None
            self._leader.writer.delay.forget(self._id)
            self._session.last_seen = self.loop.time()


class WriteLeader:
    """Runs the `Writer` and the socket server for followers. Use it only on the writer thread.

    `publish` is called with the effects of each transaction, or with an empty `Applied` if it failed.
    """

    def __init__(
        self, config: SqliteConfig, clock: Clock, boot: str, *, publish: Callable[[Applied], None]
    ) -> None:
        self._config = config
        self._clock = clock
        self._publish = publish
        self._loop = asyncio.get_running_loop()
        self.writer: Writer = Writer(config, clock, boot, on_written=self._written)
        self.sessions: dict[str, _FollowerSession] = {}
        for id_, blob in self.writer.applier.sessions():
            self.sessions[id_] = session = _FollowerSession()
            session.results = decode_results(blob)
            session.last_seen = self._loop.time()
        self.connections: set[_Peer] = set()
        """All connections, including those whose follower has not joined a session yet."""
        self.peers: set[_Peer] = set()
        self.closing: bool = False
        self._server: asyncio.Server | None = None
        self._descriptor = -1
        self._expiry: asyncio.TimerHandle | None = None
        self._expires: float | None = None
        """The lease expiry time that the `_expiry` timer was last set for."""
        self._set_expiry(self.writer.applier.next_expiry())

    def forget_sessions(self) -> None:
        """Discard the sessions of followers that have been disconnected for longer than `session_s`."""
        before = self._loop.time() - self._config.session_s
        for id_ in [i for i, s in self.sessions.items() if s.peer is None and s.last_seen < before]:
            del self.sessions[id_]

    async def serve(self, listening: socket.socket) -> None:
        """Start accepting followers on `listening`, a socket that is already bound."""
        # The lock removes the socket. asyncio would look it up by its address, which was only temporary.
        self._server = await self._loop.create_unix_server(
            lambda: _Peer(self), sock=listening, cleanup_socket=False
        )
        self._descriptor = listening.fileno()
        keep_from_children(self._descriptor)

    def results_of(self, session: str) -> dict[int, Result]:
        """Return the results that a follower has not acknowledged, by number."""
        found = self.sessions.get(session)
        return {} if found is None else dict(found.results)

    def submit_remote(self, message: Submit, id_: str, session: _FollowerSession) -> None:
        """Queue a follower's operation for the writer, or reject it if the queue is full."""

        def finish(number: int, result: Result) -> None:
            session.pending.discard(number)
            session.results[number] = result
            if session.peer is not None:
                session.peer.answer(number, result)

        if self.writer.queued >= self._config.max_queue:
            finish(message.number, failed(overloaded(self.writer.queued)))
            return
        self.writer.add((message.operation, finish, message.number, (id_, message.acknowledged)))

    def _written(self, applied: Applied | None) -> None:
        if applied is not None:
            self._set_expiry(applied.next_expiry)
            if applied.commits or applied.appended:
                for peer in self.peers:
                    peer.notify(applied)
        self._publish(applied or Applied())

    def written_elsewhere(self, applied: Applied | None) -> None:
        """Account for a transaction that ran on another thread.

        That thread calls this method while it holds the writer's lock.
        """
        expires = self._expires if applied is None else applied.next_expiry
        if self.connections or self.writer.space.idle or expires != self._expires:
            self._loop.call_soon_threadsafe(self._catch_up)

    def _catch_up(self) -> None:
        if self.closing:
            return
        with self.writer.lock:
            ends = self.writer.applier.next_expiry()
        self._set_expiry(ends)
        self.writer.space.check_later(self._loop)
        for peer in self.peers:  # These followers joined during that transaction and missed its changes.
            peer.send(Resync())

    def _set_expiry(self, ends: float | None) -> None:
        self._expires = ends
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None
        if ends is not None and not self.closing:
            wait_s = max(0.0, ends - self._clock.boottime()) + 0.001
            self._expiry = self._loop.call_later(min(wait_s, 3600.0), self._expire)

    def _expire(self) -> None:
        self._expiry = None
        self.writer.add((Expire(), self._expired, None, None))

    def _expired(self, _tag: None, result: Result) -> None:
        if isinstance(result, FailedOperation) and self._expiry is None and not self.closing:
            self._expiry = self._loop.call_later(_RETRY_EXPIRY_S, self._expire)

    async def close(self) -> None:
        """Finish what was submitted, send the results, and disconnect the followers."""
        if self.closing:
            return
        self.closing = True
        self._set_expiry(None)
        if self._server is not None:
            # Closing a server while asyncio is turning an accepted socket into a connection leaks that
            # socket. So stop accepting first, and let those connections finish.
            self._loop.remove_reader(self._descriptor)
            for _ in range(_ACCEPT_ROUNDS):
                await asyncio.sleep(0)
            return_to_children(self._descriptor)
            self._server.close()
        self.writer.close()
        await asyncio.sleep(0)  # Lets the peers send the results of the last transaction.
        for peer in tuple(self.connections):
            peer.close()
        if self.connections:  # The timeout cuts off followers that are not reading.
            await asyncio.wait([peer.lost for peer in self.connections], timeout=_CLOSING_S)
        for peer in tuple(self.connections):
            peer.abort()
        await asyncio.sleep(0)
