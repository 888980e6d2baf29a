"""The ZooKeeper engine: a linearizable Store for small amounts of data, for teams that already run it.

The Store logic is in `coterie.engines.records`. Start with `server`, which stores each record in a znode;
`client` and `messages` implement the part of ZooKeeper's protocol that the engine needs.
"""

from coterie.engines.api import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="zookeeper",
    aliases=("zookeepers",),
    open="coterie.engines.zookeeper.engine:open_engine",
    describe="coterie.engines.zookeeper.engine:describe",
    guarantees="coterie.engines.zookeeper.guarantees:CONFIGURATIONS",
)
