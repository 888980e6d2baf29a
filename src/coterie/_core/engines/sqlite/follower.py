"""The connection of a follower to the leader."""

import asyncio
from collections.abc import Callable

from ...errors import InvalidArgument, Outcome, ProtocolError, TooLarge, Unavailable
from ...ports.store import Change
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
from .notifier import Notifier
from .operations import Operation, Result, failed


class Follower(MessageSocket):
    """Submits operations to the leader, and calls `on_result` with the number and result of each."""

    def __init__(self, session: str, notifier: Notifier, on_result: Callable[[int, Result], None]) -> None:
        super().__init__()
        self._session = session
        self._notifier = notifier
        self._on_result = on_result
        self._subscriptions: dict[int, asyncio.Future[None]] = {}
        self._last_subscription = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.send(JoinSession(self._session))

    def submit(self, operation: Operation, number: int, acknowledged: int) -> None:
        """Send an operation. If it is too large or cannot be encoded, its result is an error."""
        try:
            self.send(Submit(number, acknowledged, operation))
        except TooLarge as error:
            self.loop.call_soon(self._on_result, number, failed(error))
        except (OverflowError, TypeError, ValueError) as error:
            refused = failed(InvalidArgument(f"the operation cannot be stored: {error}"))
            self.loop.call_soon(self._on_result, number, refused)

    async def subscribe(self, prefixes: tuple[str, ...]) -> None:
        """Wait until the leader confirms that it will send all later commits under `prefixes`."""
        if not self.open:
            raise Unavailable(
                "the connection to the process that writes the SQLite file was lost",
                outcome=Outcome.NOT_APPLIED,
            )
        self._last_subscription += 1
        number = self._last_subscription
        future = self._subscriptions[number] = self.loop.create_future()
        self.send(Subscribe(number, prefixes))
        try:
            await future
        finally:
            del self._subscriptions[number]

    def received(self, message: Message) -> None:
        match message:
            case Results():
                for number, result in message.results:
                    self._on_result(number, result)
            case Notification():
                self._notifier.publish(
                    (revision, tuple(Change(key, value, revision) for key, value in changes))
                    for revision, changes in message.commits
                )
                self._notifier.readers.wake((topic, partition) for topic, partition, _ in message.appended)
            case Subscribed(number=0):
                # Records may have been appended before notifications began.
                self._notifier.readers.wake_all()
            case Subscribed():
                future = self._subscriptions.get(message.number)
                if future is not None and not future.done():
                    future.set_result(None)
            case Resync():
                self._notifier.resync()
            case _:
                raise ProtocolError("protocol error: only a follower sends this message")

    def ended(self) -> None:
        for future in self._subscriptions.values():
            if not future.done():
                future.set_exception(
                    Unavailable(
                        "the process that writes the SQLite file has exited", outcome=Outcome.NOT_APPLIED
                    )
                )
