"""The replication of eventual and causal maps, which together are called merged maps.

Every node holds a replica and can work on its own, while the engine's Log is the source of truth. Each
eventual map has its own *log*, a topic in the Log. All causal maps share one log.

    access        the base class of the maps, causal tokens, and the routing of an operation to a replica
    state         a replica in memory: the state built from the Log, plus the node's undelivered changes
    persistence   the node's files, and the Log and the snapshots in the engine
    peers         requests between nodes, and gossip while the engine is unreachable

A write is applied to the local replica, and returns once it is in the journal on the node's disk. It is
*undelivered* until the node's follower has appended it to the Log, where the followers of the other nodes
read it. A write in code that may run again goes through an outbox in the Store instead.

Start with `access/maps.py` and `state/replica.py`. `block.py` assembles the parts on a node.
"""
