"""The engine for Redis and Valkey, which share a protocol. It provides a Store and a Log on one primary.

Operations are Lua scripts, which the server runs atomically. Start with `store` and `log`, and read `scripts`
beside them. `server` inspects the server's settings, because the guarantees depend on them.
`client` sends the scripts, and `follower` reads their changes back for watches. `memory` tells how full the
server is.
"""

from coterie.engines.api import EngineDescriptor

__all__ = ["ENGINE"]

ENGINE = EngineDescriptor(
    name="redis",
    aliases=("rediss", "valkey", "valkeys"),
    open="coterie.engines.redis.engine:open_engine",
    open_persistent="coterie.engines.redis.engine:open_persistent_engine",
    guarantees="coterie.engines.redis.guarantees:CONFIGURATIONS",
    requirement="coterie[redis]",
)
