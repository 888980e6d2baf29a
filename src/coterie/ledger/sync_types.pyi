"""The types of `.sync`. Do not edit: `python docs/generate.py` writes this file."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Self

from coterie.ledger.ledger import LedgerEntry, LedgerStatus
from coterie.ledger.notes import Checkpoint
from coterie.ledger.receipts import Receipt

class _Form:
    @property
    def sync(self) -> Self: ...

class BlockingLedger[E](_Form):
    def prove(self, id: str | int, *, wait_s: float | timedelta = 30.0) -> Receipt:
        """Return the receipt for the first event with an id, or for the event at a position."""
    def checkpoint(self) -> Checkpoint | None:
        """Return the latest checkpoint that the witnesses have cosigned, or None if there is none yet."""
    def status(self) -> LedgerStatus:
        """Return the ledger's size, how much of it is sealed, and whether it has raised an alarm."""
    def entries(self, start: int = 0) -> Iterator[LedgerEntry[E]]:
        """Yield the events from position `start` onwards, including events that are not sealed yet."""
    def erase(self, id: str | int, *, reason: str) -> None:
        """Delete the data of all events with an id, or of the event at a position. The tree stays valid."""
    def verify(self, *kept: Checkpoint | str) -> int:
        """Read the whole ledger, recompute its tree, and return the number of entries that were checked."""
