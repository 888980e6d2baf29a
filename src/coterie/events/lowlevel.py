"""The parts of `coterie.events` that other extensions build on. Any release before 1.0 may change them."""

from .events import given_id
from .handling import EventRange, SplitBatch
from .reading import Gap, Position
from .retention import LEDGER_GROUP
from .topic import EventWrite

__all__ = ["LEDGER_GROUP", "EventRange", "EventWrite", "Gap", "Position", "SplitBatch", "given_id"]
