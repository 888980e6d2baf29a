"""`Block`: one building block of a node, described in one place."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

from ..errors import Unsupported
from ..ports import Consistency, Durability, StoreGuarantees
from ..ports.store import Entry
from ..ports.usage import Usage
from .declarations import Declarations
from .settings.config import NodeConfig
from .telemetry import Family, Key, Reading

if TYPE_CHECKING:
    from .runtime import Runtime

__all__ = ["Block", "Requirement"]


class Requirement(msgspec.Struct, frozen=True, kw_only=True):
    """What a declaration needs of the engine that keeps the state."""

    what: str
    """Whose need it is, for messages: "the map 'stock'"."""
    consistency: Consistency = Consistency.LINEARIZABLE
    """How fresh its reads must be."""
    durability: Durability = Durability.NONE
    """What its writes must outlive."""
    several_keys: bool = False
    """Whether it commits several keys at once."""
    range_checks: bool = False
    """Whether its commits check that a range of keys has no new entries."""

    def check(self, given: StoreGuarantees) -> None:
        """Raise `Unsupported`, which says what is missing, if an engine guarantees less."""
        if given.consistency < self.consistency:
            missing = (
                f"{self.consistency} reads, but the engine {given.engine!r} gives only "
                f"{given.consistency} ones"
            )
        elif given.durability < self.durability:
            missing = (
                f"writes that outlive {self.durability}, but those of the engine {given.engine!r} "
                f"outlive only {given.durability}"
            )
        elif self.several_keys and not given.multi_key_commit:
            missing = f"commits of several keys, which the engine {given.engine!r} does not offer"
        elif self.range_checks and not given.range_checks:
            missing = f"`txn.scan`, which the engine {given.engine!r} does not offer"
        else:
            return
        raise Unsupported(f"{self.what} needs {missing}", hint="docs/engines.md says which engines give it")


class Block:
    """What one block does on a node, or in a connection, which only calls.

    `coterie.node.blocks` lists the blocks of an app. Each node makes one instance of each, and
    calls the methods below in the order of that list; a block overrides those that it needs.

        open -> [ prepare -> run -> retire -> drain -> ] leave -> close        [ ]: only on nodes

    A block finds what another one offers in `runtime.bindings`, by its type.
    """

    name: ClassVar[str]
    """How the block is called in `coterie status`."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        """Return what the declarations of `app` need of the engine. A node checks it before it starts."""
        return ()

    @classmethod
    def retention_s(cls, app: str, config: NodeConfig, entry: Entry) -> float:
        """Return for how long an entry with a lease is kept when the app's data moves to another engine.

        0, the default, is for entries of nodes that run. Entries without a lease always move.
        """
        return 0.0

    async def open(self) -> None:
        """Make the handles of the app work: put what they lead to into `runtime.bindings`."""

    async def prepare(self) -> None:
        """Start what answers other nodes. Handles work already; no other node calls this one yet."""

    async def run(self) -> None:
        """Begin what the node does by itself. It answers calls from now on."""

    async def retire(self) -> None:
        """Take nothing new, and let others take over. Bounded by the time that the node has to drain."""

    async def drain(self, timeout_s: float) -> None:
        """Wait for what was accepted, at most for `timeout_s`."""

    async def leave(self) -> None:
        """Give back what the node holds in the Store, so that nobody has to wait for a lease to expire."""

    async def close(self) -> None:
        """Stop without a word to anyone, as a crash would. Idempotent; also after `open` has failed."""

    def not_ready(self) -> Iterable[str]:
        """Return why the node should get no traffic now, one sentence a reason."""
        return ()

    def readings(self) -> Iterable[tuple[Key, Reading]]:
        """Return the rate, errors and duration of the block's work. The node asks every few seconds."""
        return ()

    def queues(self) -> Iterable[Usage]:
        """Return how full the block's queues and pools are."""
        return ()

    def collect(self) -> Iterable[Family]:
        """Return the block's other metrics. The node asks only at a scrape or a push."""
        return ()

    def status(self) -> Mapping[str, Any]:
        """Return what `coterie status` shows of the block: plain values by name."""
        return {}
