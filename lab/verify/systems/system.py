"""The interface of a system under test: clients open its engine, and faults are injected into its members."""

import abc
from collections.abc import Mapping
from types import TracebackType
from typing import Self

from coterie._core.ports import Engine
from coterie.errors import Outcome, Unavailable

from ..parcels import Parcels
from ..trips import Trips


class System(abc.ABC):
    """A system under test. It runs inside of `async with`.

    Members are numbered from 0. A method that does something to one returns when that has taken effect, and
    raises an error of Coterie if it did not. A system without members needs none of these methods.
    """

    name: str
    version: str = ""
    origin: str = ""
    """Where the engine's program comes from."""
    settings: Mapping[str, str]
    size: int = 0
    """How many members can be killed, paused and so on."""
    faults: frozenset[str] = frozenset()
    """The classes of faults that can be done to the members."""
    generation: int = 0
    """Increases whenever clients must open the system again."""
    lasting: bool = False
    """Whether the system outlives the run, so that the run must delete what it wrote."""
    trips: Trips | None = None
    """The app of the workload `workflows`, if the system has nodes that run it."""
    parcels: Parcels | None = None
    """The topics of the workload `topics`, if the system's nodes consume them."""

    async def __aenter__(self) -> Self:
        await self.set_up()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.tear_down()

    @abc.abstractmethod
    async def set_up(self) -> None:
        """Start the system. If that fails, no processes or files are left behind."""

    @abc.abstractmethod
    async def tear_down(self) -> None:
        """End everything that `set_up` has started."""

    @abc.abstractmethod
    async def open(self, client: int) -> Engine:
        """Open the system's engine for one client. Raises the engine's errors."""

    def url(self) -> str:
        """Return the engine URL for Coterie nodes. Raises `Unavailable` if nodes cannot use this system."""
        raise self._impossible()

    def log_url(self) -> str:
        """Return the URL of a separate engine for events, or an empty string if there is none."""
        return ""

    async def leader(self) -> int:
        """Return the index of the leader, or with SQLite of the writer. May wait briefly for an election."""
        raise self._impossible()

    def running(self, member: int) -> bool:
        """Return whether a member is neither stopped nor paused."""
        raise self._impossible()

    async def kill(self, member: int) -> None:
        raise self._impossible()

    async def stop(self, member: int) -> None:
        """Stop a member in an orderly way."""
        raise self._impossible()

    async def start(self, member: int) -> None:
        """Start a member again on its data, and wait until it serves."""
        raise self._impossible()

    async def pause(self, member: int) -> None:
        raise self._impossible()

    async def resume(self, member: int) -> None:
        raise self._impossible()

    async def cut(self, member: int, how: str) -> None:
        """Cut a member off: `alone`, `one-way` or `from-clients`."""
        raise self._impossible()

    async def promote(self, member: int) -> None:
        """Make a replica the primary, and send the clients there."""
        raise self._impossible()

    async def heal(self) -> None:
        """Undo all faults, and wait until all members serve."""
        return

    def _impossible(self) -> Unavailable:
        return Unavailable(f"this cannot be done to {self.name}", outcome=Outcome.NOT_APPLIED)
