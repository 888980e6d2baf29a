"""What the log on RabbitMQ's streams guarantees."""

from __future__ import annotations

from collections.abc import Mapping

from ...ports.engine import Guarantees
from ...ports.guarantees import Durability, Scope
from ...ports.log import LogGuarantees

__all__ = ["CONFIGURATIONS", "GUARANTEES"]

GUARANTEES = LogGuarantees(
    engine="rabbitmq",
    durability=Durability.PROCESS_CRASH,
    scope=Scope.NETWORK,
    max_record_bytes=1_000_000,  # An append must fit into a frame of 1 MiB.
    max_partitions=256,  # Each one that is in use takes a connection.
    trims=False,
    notes=(
        "Streams are replicated but not synced: a power loss can take the last records.",
        "Records expire by age, a whole segment at a time; they cannot be trimmed.",
    ),
)

CONFIGURATIONS: Mapping[str, Guarantees] = {"": (GUARANTEES,)}
