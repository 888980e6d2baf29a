"""The runs that this node works on, or is about to."""

import asyncio

from .run_executor import RunExecutor


class ActiveRuns:
    """The runs that this node is executing or claiming. Only the `Claimer` adds and removes them."""

    def __init__(self) -> None:
        self.executors: dict[str, RunExecutor] = {}
        """The runs that this node works on, by path."""
        self.begun: int = 0
        """How many executors this node has had."""
        self.claiming: set[str] = set()
        """The paths of the runs that this node is claiming, while the commit is in flight."""
        self.knows_all_claims: asyncio.Event = asyncio.Event()
        """Cleared while the engine is choosing runs for this node, which are therefore not in `claiming`."""
        self.knows_all_claims.set()
        self.claimed_while_leaving: list[RunExecutor] = []
        """The runs whose claim was in flight when the shutdown began. They execute no step."""

    def __contains__(self, path: str) -> bool:
        return path in self.executors or path in self.claiming
