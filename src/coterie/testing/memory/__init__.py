"""An in-process network over which the nodes of a `Cluster` call each other.

Start with `wire`, the reference implementation of the `Wire` port. `network` holds the links between the
nodes, which tests can cut and heal. A request goes from the caller's `MemoryChannel` to the callee's
`MemoryListener`, and the responses come back through the buffer of a `MemoryCall` (see `calls`).
"""
