"""The replication of eventual and causal maps.

Every node holds a replica and can work on its own, while the engine's Log is the source of truth. `logged` is
the state that follows from the Log alone. A node's `replica` adds the *tail*: the changes that the node has
and the Log lacks. `journal` and `storage` persist both on the node's disk.

The `follower` reads the Log and appends the tail to it. While the engine is unreachable, nodes exchange
changes by `gossip` instead. For each log, one node runs the `keeper`, which relays the `outbox` of journaled
writes, collects garbage and saves `snapshots`.

Start with `maps`, the base class of the public maps, and `access`, which routes an operation to a replica.
`block` assembles all the parts on a node.
"""
