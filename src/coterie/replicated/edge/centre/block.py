"""The block that lets a centre node serve edges. It runs if `edge_maps` is set."""

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager

from coterie._core.concurrency.background import Background
from coterie._core.kernel.runtime import Block, Runtime
from coterie._core.telemetry.metrics import Family
from coterie.errors import Overloaded

from .registry import EDGES
from .session import EdgeSession
from .state import Centre

MAX_PER_PRINCIPAL = 8


class CentreBlock(Block):
    """Tracks the sessions of the connected edges, and enforces the connection limits."""

    name = "edges"
    order = 80  # It serves edges last, and sends them away first.

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.centre: Centre = Centre(runtime)
        self._sessions: dict[EdgeSession, Callable[[], None]] = {}
        self._per_principal = Counter[str]()
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=60.0)
        EDGES.answer(runtime, lambda _: [each.record for each in self._sessions if each.record.name])

    @contextmanager
    def admit(self, session: EdgeSession, end: Callable[[], None]) -> Generator[None]:
        """Register an edge's session, or raise `Overloaded`. `end` is called when the node shuts down."""
        who = session.who
        principal = session.record.principal
        self.centre.check_serving()
        limit = self.centre.settings.max_edges
        if len(self._sessions) >= limit:
            raise Overloaded(
                f"too many edges are connected: the limit is {limit}", hint="raise [edges] max_edges"
            )
        if who is not None and self._per_principal[principal] >= MAX_PER_PRINCIPAL:
            raise Overloaded(
                f"{who} has reached its limit of {MAX_PER_PRINCIPAL} connections",
                hint="give each edge its own credential",
            )
        self._sessions[session] = end
        self._per_principal[principal] += 1
        try:
            yield
        finally:
            del self._sessions[session]
            self._per_principal[principal] -= 1
            if not self._per_principal[principal]:
                del self._per_principal[principal]
            session.remember()

    async def run(self) -> None:
        self.centre.serving = True
        self._background.run("recording edges", self.centre.keep_saving)
        self._background.every("forgetting edges", 86400, self._sweep)

    async def _sweep(self) -> None:
        connected = {each.who.identity for each in self._sessions if each.who}
        for identity in self.centre.throttles.keys() - connected:
            del self.centre.throttles[identity]
        await self.centre.registry.sweep()

    async def retire(self) -> None:
        """Disconnect the edges, so that they reconnect to other nodes."""
        await self.leave()

    async def leave(self) -> None:
        self.centre.serving = False
        for end in self._sessions.values():
            end()

    async def close(self) -> None:
        await self.leave()
        await self._background.stop()

    def status(self) -> Mapping[str, object]:
        sent = self.centre.traffic.sent
        received = self.centre.traffic.received
        return {"connected": len(self._sessions), "bytes_sent": sent, "bytes_received": received}

    def collect(self) -> Iterable[Family]:
        return self.centre.traffic.families(connections=len(self._sessions))
