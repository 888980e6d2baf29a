"""Eventual and causal maps: every node keeps a copy and works alone, and the engine's Log is the record.

`logged` is what follows from the Log alone. A node's `replica` adds its *tail*: the changes that it has and
the Log lacks. `journal` and `storage` keep both on its disk. The `follower` reads the Log and delivers the
tail, and `gossip` stands in for it while the engine is away. One `keeper` relays the `outbox` of steps,
collects garbage and saves `snapshots`. `access` takes an operation to a replica, `maps` is what programs use,
and `block` puts them together. Decision 76 explains the design.
"""
