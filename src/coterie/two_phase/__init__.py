"""Two-phase commit: transactions that change other SQL databases together with the app's own state."""

from coterie.lowlevel import SqlConnection

from .block import TwoPhaseBlock
from .declarations import Database

__all__ = ["Database", "SqlConnection", "TwoPhaseBlock"]
