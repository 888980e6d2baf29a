"""Types that a program gets from its app and its handles, and names only in annotations."""

from .kernel.sessions.session import Session
from .ports import SqlConnection
from .ports.codec import PayloadCodec
from .ports.context import RunInfo
from .state.strong import Database, Item, MapChange
from .work.workflows import Batch, Query, Queue, RunStatus, Signal

__all__ = [
    "Batch",
    "Database",
    "Item",
    "MapChange",
    "PayloadCodec",
    "Query",
    "Queue",
    "RunInfo",
    "RunStatus",
    "Session",
    "Signal",
    "SqlConnection",
]
