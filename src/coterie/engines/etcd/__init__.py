"""The etcd engine: a linearizable Store that survives the loss of a minority of its machines.

Start with `store`, which implements the port. `client` calls the cluster's members, `messages` declares
their API, and `compaction` keeps etcd's history from filling its storage quota.
"""

from coterie.engines.api import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="etcd",
    aliases=("etcds",),
    open="coterie.engines.etcd.engine:open_engine",
    guarantees="coterie.engines.etcd.guarantees:CONFIGURATIONS",
    requirement="coterie[etcd]",
)
