"""`MapSpec`: what a program has declared of a merged map, and which logs hold its keys."""

from __future__ import annotations

from typing import Generic, TypeVar
from zlib import crc32

from ...errors import InvalidArgument, InvalidConfiguration
from ...ports.codec import EncryptionKeys
from ...ports.ranges import Range
from ..crdt import Kind, Mergeable, kind_of
from .roster import IN_CAUSAL_LOG, logs_of

__all__ = ["MapSpec"]

M = TypeVar("M", bound=Mergeable)


class MapSpec(Generic[M]):
    """All that replicas need to know of a map. `MergedMap` adds the operations."""

    def __init__(
        self,
        name: str,
        tp: type[M],
        *,
        consistency: str = "eventual",
        replicas: int = 0,
        encrypt: EncryptionKeys | None = None,
        per_tenant: bool = False,
    ) -> None:
        if consistency not in {"eventual", "causal"}:
            raise InvalidConfiguration(
                f"the consistency of the map {name!r} must be strong, eventual or causal, not {consistency!r}"
            )
        Range(1, 1000, or_zero=True).whole(f"replicas of the map {name!r}", replicas)
        if replicas and consistency == "causal":
            raise InvalidConfiguration(
                f"the causal map {name!r} must be on every node", hint="remove replicas="
            )
        self.name: str = name
        self.type: type[M] = tp
        self.kind: Kind[M] = kind_of(tp)
        self.consistency: str = consistency
        self.replicas: int = replicas
        self.encrypt: EncryptionKeys | None = encrypt
        self.per_tenant: bool = per_tenant
        self.layout: int = IN_CAUSAL_LOG if consistency == "causal" else replicas
        self.logs: tuple[str, ...] = logs_of(name, self.layout)

    def log_name(self, stored: str) -> str:
        """Return the log that holds a stored key."""
        return self.logs[crc32(stored.encode()) % len(self.logs) if self.replicas else 0]

    def no_transactions(self) -> InvalidArgument:
        """Return the error for using this map in a transaction."""
        return InvalidArgument(
            f"the {self.consistency} map {self.name!r} cannot be part of a transaction",
            hint="update it after the transaction, or in the handler of an event that it publishes",
        )
