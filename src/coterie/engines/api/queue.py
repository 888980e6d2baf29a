"""The `ExternalQueue` port: another application's queue, which delivers each message to one consumer.

Unlike a `Log`, a queue has no offsets and cannot be read again. The contract:

* `send` returns after the broker has confirmed all messages, and preserves their order.
* The broker retains a message until a consumer acknowledges it. If that consumer disappears first, the broker
  delivers the message again, to any consumer and in any order.
* An acknowledgement can be lost. In that case the message is also delivered again.
"""

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

import msgspec

from coterie._core.ports.log import Record
from coterie.errors import InvalidArgument


class QueueMessage(msgspec.Struct, frozen=True, gc=False):
    """A record in a queue. Its `id` is the same in every delivery, and empty if the sender gave it none."""

    record: Record
    id: str = ""


class Unroutable(InvalidArgument):
    """The broker has no queue for some of the messages of a `send`. It has accepted all others."""

    positions: Sequence[int] = ()
    """The indexes of the rejected messages."""


@runtime_checkable
class ExternalQueue(Protocol):
    """An existing queue on a broker. The module docstring states the contract.

    Only one task at a time may receive from the queue. The queue connects on first use, and reconnects after
    an outage. Methods may raise `Unavailable`, `PermissionDenied`, and `InvalidConfiguration` if the queue
    does not exist.
    """

    async def check(self, *, receives: bool) -> None:
        """Raise `InvalidConfiguration` if something is missing that sending needs or, if set, receiving."""
        ...

    async def send(self, messages: Sequence[QueueMessage]) -> None:
        """Add `messages` to the queue. If this fails, some may have been added: see also `Unroutable`."""
        ...

    async def receive(self, prefetch: int) -> Sequence[QueueMessage]:
        """Wait for messages, and return 1 to `prefetch` of them. There is no timeout.

        The broker may send up to `prefetch` more as soon as these are acknowledged.
        """
        ...

    async def acknowledge(self) -> None:
        """Tell the broker to delete all messages that `receive` and `pause` have returned."""
        ...

    async def pause(self) -> Sequence[QueueMessage]:
        """Stop deliveries until the next `receive`, and return the messages that were already in flight."""
        ...

    async def release(self) -> None:
        """Stop deliveries, and give all unacknowledged messages back to the broker. Never raises."""
        ...

    async def close(self) -> None:
        """Release all resources. Idempotent."""
        ...
