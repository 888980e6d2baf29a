"""The types of `.sync`. Do not edit: `python docs/generate.py` writes this file."""

from collections.abc import Iterator
from typing import Generic, Self, TypeVar

from coterie.ledger.ledger import LedgerEntry, LedgerStatus
from coterie.ledger.notes import Checkpoint
from coterie.ledger.receipts import Receipt

_E = TypeVar("_E")

class _Form:
    @property
    def sync(self) -> Self: ...

class BlockingLedger(_Form, Generic[_E]):
    def prove(self, id: str | int, *, wait_s: float = 30.0) -> Receipt:
        """Return the receipt for the first event with an id, or for the event at a position."""
    def checkpoint(self) -> Checkpoint | None:
        """Return the latest checkpoint that the witnesses have cosigned; None before the first."""
    def status(self) -> LedgerStatus:
        """Return how far it is, and whether it has raised an alarm."""
    def entries(self, start: int = 0) -> Iterator[LedgerEntry[_E]]:
        """Yield the events from the position `start` on, also those that are not sealed yet."""
    def erase(self, id: str | int, *, reason: str) -> None:
        """Delete the data of all events with an id, or of the one at a position. The tree stays valid."""
    def verify(self, *kept: Checkpoint | str) -> int:
        """Read everything, compute the tree again, and return how many entries were checked."""
