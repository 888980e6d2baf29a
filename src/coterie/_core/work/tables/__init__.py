"""The team's own tables: steps that commit in the team's database, and an outbox in it.

Neither needs two-phase commit, or a particular engine. A step keeps its record in its own transaction. A
start, an event or a signal is a row in the caller's transaction, which a relay then moves to the engine.
"""

from .block import TablesBlock
from .connector import Connector, Dialect, Sql
from .steps import SqlStep
from .tables import AsyncTables, BaseTables, Tables

__all__ = ["AsyncTables", "BaseTables", "Connector", "Dialect", "Sql", "SqlStep", "Tables", "TablesBlock"]
