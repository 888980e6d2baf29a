"""The ZooKeeper engine: a small linearizable Store, for teams that run ZooKeeper already."""

from __future__ import annotations

from coterie.lowlevel import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="zookeeper",
    aliases=("zookeepers",),
    open="coterie.engines.zookeeper.engine:open_engine",
    describe="coterie.engines.zookeeper.engine:describe",
    guarantees="coterie.engines.zookeeper.guarantees:CONFIGURATIONS",
)
