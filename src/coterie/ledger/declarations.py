"""How an app declares ledgers, and what a node does for them."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from coterie.errors import InvalidConfiguration
from coterie.events.definition import check_plain_functions
from coterie.events.formats import CloudEvents
from coterie.events.topic import Topic
from coterie._core.kernel import Block
from coterie.access.rules import Who
from coterie._core.kernel.secrets import key_reader
from coterie._core.ports.context import bound
from coterie._core.ports.ranges import DAY_S
from coterie._core.state.coordination import Lease
from coterie._core.state.coordination.declarations import CoordinationDeclarations
from coterie._core.work.schedules import SchedulePolicy
from coterie._core.work.schedules.declarations import ScheduleDeclarations
from .ledger import Ledger
from .records import Storage
from .sealing import Sealer
from .sequencing import MAX_EVENT_BYTES

__all__ = ["LedgerBlock", "LedgerDeclarations"]

E = TypeVar("E")

_MAX_NAME = 56
"""The names of its schedule and its leader contain it."""


class LedgerDeclarations(CoordinationDeclarations, ScheduleDeclarations):
    """The method of an app that declares ledgers."""

    def ledger(
        self,
        topic: Topic[E],
        *,
        origin: str,
        key_file: str | Path = "",
        key_env: str = "",
        policy: str | Path = "",
        id: Callable[[E], str] | None = None,  # noqa: A002
        verify_s: float = DAY_S,
        allow: Who | None = None,
        erase: Who | None = None,
    ) -> Ledger[E]:
        """Keep the events of `topic` for ever, in a Merkle tree by which others can check them.

        The topic must have one partition, and its events may have 240,000 bytes. `origin` names the ledger
        in its checkpoints, such as `shop.example/sales`. The key that signs them (see `coterie ledger key`)
        is in the file `key_file` or in the environment variable `key_env`, and is read when first needed.
        `policy` is the file that names the witnesses who cosign them; without it, `verify` needs the key.
        `id` returns the id of an event; by default that is the one given to `publish`. Every `verify_s`
        seconds a node reads and checks everything.
        `allow` says who may fetch checkpoints and tiles, if `[gateway] ledgers` serves them. Whoever may
        subscribe to the topic may read the events. Erasing also needs `erase`, or else the right to publish.

        It needs the extra `security`, and an engine whose writes outlive a power loss.
        """
        _check(topic)
        key = key_reader(f"the ledger of {topic!r}", key_file, key_env)
        check_plain_functions(f"the ledger of {topic!r}", id=id)
        if any(each.origin == origin for each in self.declared(Ledger).values()):
            raise InvalidConfiguration(
                f"two ledgers have the origin {origin!r}", hint="each needs its own, and a key"
            )
        ledger = self.declare("ledger", Ledger(topic, origin, key, policy, id))
        topic.max_bytes = MAX_EVENT_BYTES
        for mapping in (ledger.storage.parts, ledger.storage.pages, ledger.storage.ids):
            self.declare("map", mapping)
        self.declare("subscription", ledger.sequencer.subscription)
        self.restrict("read", ledger.storage.pages.name, self.rules.get(("subscribe", topic.name)))
        self.restrict("write", ledger.storage.pages.name, erase or self.rules.get(("publish", topic.name)))
        self.restrict("view", f"ledger {topic.name}", allow)
        self.features.add("ledgers")

        async def verify() -> None:
            await ledger.verify()

        async def seal(lease: Lease) -> None:
            await bound(Sealer, ledger).lead(lease)

        self.every(verify_s, name=f"verify-{topic.name}", policy=SchedulePolicy(repeatable=True))(verify)
        self.leader(f"seal-{topic.name}")(seal)
        return ledger


class LedgerBlock(Block):
    """A node does not start with a key or a policy that could never seal, or a topic without one order."""

    name = "ledgers"

    async def open(self) -> None:
        runtime = self.runtime
        for ledger in runtime.app.declared(Ledger).values():
            runtime.bindings[Storage, ledger.name] = ledger.storage
            if not runtime.node:
                continue
            signer, policy = ledger.signer(), ledger.policy()
            if policy.log != signer.verifier:
                raise InvalidConfiguration(
                    f"the policy of {ledger!r} has another key than the ledger",
                    hint=f"write log {signer.verifier}",
                )
            if not policy.is_met([each.key for each in policy.witnesses.values() if each.url]):
                raise InvalidConfiguration(f"too few witnesses of {ledger!r} have a URL to make a quorum")
            ports = runtime.ports
            runtime.bindings[Sealer, ledger] = Sealer(
                ledger.storage, signer, policy, ports.clock, ports.entropy
            )

    async def prepare(self) -> None:
        for ledger in self.runtime.app.declared(Ledger).values():
            await self.runtime.with_engine(ledger.sequencer.check_partitions)


def _check(topic: Topic[E]) -> None:
    if topic.declared_partitions != 1:
        raise InvalidConfiguration(
            f"a ledger has one order, and {topic!r} has {topic.declared_partitions} partitions",
            hint="declare it with partitions=1",
        )
    if len(topic.name) > _MAX_NAME:
        raise InvalidConfiguration(f"the topic of a ledger has a name of up to {_MAX_NAME} characters")
    if topic.at:
        raise InvalidConfiguration(
            f"{topic!r} cannot have a ledger, since it is external",
            hint="let a subscriber publish its events to another topic",
        )
    if isinstance(topic.format, CloudEvents):
        raise InvalidConfiguration(
            f"a ledger keeps no headers, and {topic!r} has the attributes of its CloudEvents there",
            hint="use format=Json()",
        )
