"""The etcd engine: a linearizable Store that outlives the loss of a minority of its machines."""

from __future__ import annotations

from coterie.lowlevel import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="etcd",
    aliases=("etcds",),
    open="coterie.engines.etcd.engine:open_engine",
    guarantees="coterie.engines.etcd.guarantees:CONFIGURATIONS",
    requirement="coterie[etcd]",
)
