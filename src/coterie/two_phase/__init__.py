"""Two-phase commit: transactions that change other SQL databases together with the app's own state.

The other databases prepare first, and the app's own commit in the Store is the decision. The Store holds a
record of every unfinished transaction, so if the coordinating node dies, any other node can commit or roll
back the prepared databases.

Start reading at `declarations`, which defines `Database`. `coordinator` describes and implements the
protocol, and `branches` holds a transaction's connections.
"""

from coterie._core.ports.participant import SqlConnection

from .block import TwoPhaseBlock
from .declarations import Database

__all__ = ["Database", "SqlConnection", "TwoPhaseBlock"]
