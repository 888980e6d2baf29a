"""The network that memory wires share, which tests can break."""

from itertools import permutations, product

from coterie._core.errors import InvalidConfiguration

from .wire import MemoryWire, Switchboard


class MemoryNetwork(Switchboard):
    """Carries the calls between the nodes of one process, each with a wire of its own.

    Addresses are `memory:name`. `cut` and `heal` break and restore the link between two nodes, `kill`
    ends a node's wire as a crash would. In `cut` and `heal`, the name of an app stands for all of its nodes.
    """

    def __init__(self) -> None:
        super().__init__()
        self._wires: dict[str, MemoryWire] = {}
        self._apps: dict[str, str] = {}
        """The name of each node's app."""

    def _wire(self, node: str, app: str = "") -> MemoryWire:
        """Return a new wire for a node of `app`. Raises `InvalidConfiguration` if it has an open one."""
        if node in self._wires and not self._wires[node].closed:
            raise InvalidConfiguration(f"the network already has a node called {node!r}")
        self._apps[node] = app or node
        wire = self._wires[node] = MemoryWire(self, node)
        return wire

    def cut(self, a: str, b: str) -> None:
        """Break the link between two nodes or apps. Calls in flight are lost, and new ones are refused."""
        self._cuts.add(frozenset((a, b)))
        for caller, callee in permutations(self._wires, 2):
            if self.is_cut(caller, callee):
                self._wires[caller].lose_calls(callee, f"the link between {caller} and {callee} was cut")

    def heal(self, a: str, b: str) -> None:
        """Restore the link that `cut(a, b)` has broken."""
        self._cuts.discard(frozenset((a, b)))

    def is_cut(self, a: str, b: str) -> bool:
        """Return whether the link between two nodes or apps is broken."""
        if not self._cuts:
            return False
        pairs = product((a, self._apps.get(a, a)), (b, self._apps.get(b, b)))
        return any(frozenset(pair) in self._cuts for pair in pairs)

    def kill(self, node: str) -> None:
        """Close the wire of the node at once, with all its listeners, channels and handlers."""
        wire = self._wires.get(node)
        if wire is not None:
            wire.abort(f"the node {node} was killed")
