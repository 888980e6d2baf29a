"""The constructor with which an application declares a ledger."""

import inspect
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from coterie import App, Lease, SchedulePolicy
from coterie._core.concurrency.synchronous.blocking import Synchronous
from coterie._core.maps.kinds import declare_map
from coterie._core.ports.context import bound
from coterie._core.ranges import DAY_S
from coterie.access import Who, permissions_of
from coterie.errors import InvalidConfiguration
from coterie.events import CloudEvents, Topic

from . import sync_types
from .block import LedgerBlock
from .keys import key_reader
from .ledger import BaseLedger, Ledgers
from .sealing import Sealer
from .sequencing import MAX_EVENT_BYTES

_MAX_NAME = 56
"""The maximum length of a ledger's name, which is part of the names of its schedule and its leader."""


class Ledger[E](BaseLedger[E], Synchronous):
    """Stores the events of `topic` permanently, in a Merkle tree that lets other parties verify them.

    To append an event, publish it to the topic. The topic must have one partition, and its events are limited
    to 240,000 bytes.

    A ledger needs `coterie[security]`, and an engine whose writes survive a power loss.

    Args:
        app: The app that declares it.
        topic: The topic whose events are stored. Anyone who may subscribe to it may read them.
        origin: Identifies the ledger in its checkpoints, such as `shop.example/sales`.
        key_file: The file with the key that signs the checkpoints (see `coterie ledger key`). It is read on
            first use.
        key_env: The environment variable with that key, instead of a file.
        policy: The file that names the witnesses who cosign the checkpoints. Without one, `verify` needs the
            key.
        id: Returns an event's id. By default, the id that was passed to `publish`.
        verify_s: Seconds between two verifications of the whole ledger by a node.
        allow: Who may fetch checkpoints and tiles, if the setting `[ledger] ledgers` serves them.
        erase: Who may erase events. By default, whoever may publish.
    """

    def __init__(
        self,
        app: App,
        topic: Topic[E],
        *,
        origin: str,
        key_file: str | Path = "",
        key_env: str = "",
        policy: str | Path = "",
        id: Callable[[E], str] | None = None,  # noqa: A002
        verify_s: float | timedelta = DAY_S,
        allow: Who | None = None,
        erase: Who | None = None,
    ) -> None:
        app.use(LedgerBlock)
        _check(topic, id)
        key = key_reader(f"the ledger of {topic!r}", key_file, key_env)
        if any(each.origin == origin for each in app.state(Ledgers).values()):
            raise InvalidConfiguration(
                f"two ledgers have the origin {origin!r}", hint="give each ledger its own origin and key"
            )
        super().__init__(topic, origin, key, policy, id)
        app.state(Ledgers)[self.name] = app.declare("ledger", self, Ledger)
        topic.max_bytes = MAX_EVENT_BYTES
        for mapping in (self._storage.parts, self._storage.pages, self._storage.ids):
            declare_map(app, mapping)
        app.declare("subscription", self._sequencer.subscription)
        permissions = permissions_of(app)
        pages = self._storage.pages.name
        permissions.restrict("read", pages, permissions.rules.get(("subscribe", topic.name)))
        permissions.restrict("write", pages, erase or permissions.rules.get(("publish", topic.name)))
        permissions.restrict("view", f"ledger {topic.name}", allow)

        async def verify() -> None:
            await self.verify()

        async def seal(lease: Lease) -> None:
            await bound(Sealer, self).lead(lease)

        app.every(verify_s, name=f"verify-{topic.name}", policy=SchedulePolicy(repeatable=True))(verify)
        app.leader(f"seal-{topic.name}")(seal)

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingLedger[E]:
            """The same object for code that is not `async`. Its methods block."""
            ...


def _check[E](topic: Topic[E], id_of: object) -> None:
    if id_of is not None and (not callable(id_of) or inspect.iscoroutinefunction(id_of)):
        raise InvalidConfiguration(
            f"id= of the ledger of {topic!r} must be a function that is not async, got {id_of!r}"
        )
    if topic._declared_partitions != 1:
        raise InvalidConfiguration(
            f"the topic of a ledger must have one partition, but {topic!r} has {topic._declared_partitions} "
            "partitions",
            hint="declare it with partitions=1",
        )
    if len(topic.name) > _MAX_NAME:
        raise InvalidConfiguration(
            f"the name of a ledger's topic must have at most {_MAX_NAME} characters, got {len(topic.name)}"
        )
    if topic.at:
        raise InvalidConfiguration(
            f"{topic!r} cannot have a ledger, since it is external",
            hint="let a subscriber publish its events to another topic",
        )
    if isinstance(topic.format, CloudEvents):
        raise InvalidConfiguration(
            f"a ledger does not store headers, but {topic!r} keeps its CloudEvents attributes in headers",
            hint="use format=Json()",
        )
