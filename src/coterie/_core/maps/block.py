"""The block that provides strong maps and transactions on a node."""

from collections.abc import Iterable

from ..kernel.declarations import Declarations
from ..kernel.requirement import Requirement
from ..kernel.runtime import Block, Runtime
from ..storage.reading import read_all
from ..telemetry import Family, counters
from .catalog import MapCatalog
from .expiry import Expiry
from .prefixes import declarations_prefix, wrong_map_kind_error
from .strong_map import StrongMap
from .transactions import TransactionBinding


class StateBlock(Block):
    """Binds each declared strong map to its own key prefix in the Store."""

    name = "state"
    order = 20
    serves_without_a_node = True

    @classmethod
    def requires(cls, app: Declarations) -> Iterable[Requirement]:
        for declared in app.declared(StrongMap).values():
            yield Requirement(
                what=f"the map {declared.name!r} of the app {app.name!r}",
                consistency=declared.consistency,
                durability=declared.durability,
            )

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._catalog: MapCatalog | None = None
        self._expiries: list[Expiry] = []

    async def open(self) -> None:
        runtime = self.runtime
        self._catalog = runtime.bindings[MapCatalog] = MapCatalog(runtime)
        self._expiries = [self._catalog.bind(each) for each in runtime.app.declared(StrongMap).values()]
        runtime.bindings[TransactionBinding] = TransactionBinding(
            store=self._catalog.observed,
            entropy=runtime.ports.entropy,
            operations=runtime.operations,
            wait_queues=self._catalog.wait_queues,
        )

    async def prepare(self) -> None:
        if self.runtime.serves and self.runtime.app.declared(StrongMap):
            await self.runtime.with_engine(self._check_consistency)

    async def _check_consistency(self) -> None:
        prefix = declarations_prefix(self.runtime.app.name)
        for entry in await read_all(self.runtime.ports.store, prefix):
            name = entry.key.removeprefix(prefix)
            if name in self.runtime.app.declared(StrongMap):
                raise wrong_map_kind_error(name, "strong", "that of another kind of map")

    async def run(self) -> None:
        if not self.runtime.node:
            return
        if self._catalog is not None and self._expiries:
            self._catalog.start_probing(self._expiries)

    def collect(self) -> Iterable[Family]:
        expiries = [each for each in self._expiries if each.expired]
        if expiries:
            yield counters(
                "coterie_map_entries_expired_total",
                "Entries that the node has deleted because their time to live ended.",
                ("map",),
                {(each.name,): each.expired for each in expiries},
            )

    async def close(self) -> None:
        if self._catalog is not None:
            await self._catalog.close()
