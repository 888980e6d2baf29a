"""The nodes that offer a service, now and after each change."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence

import msgspec

from coterie.lowlevel import current

from .directory import ServiceDirectory

__all__ = ["Instance", "ServiceInstances"]


class Instance(msgspec.Struct, frozen=True):
    """A node that takes calls to a service."""

    id: str
    """New at each start of the node."""
    node: str
    address: str
    """Where other nodes call it."""
    http: str = ""
    """The base URL of its HTTP gateway, or empty."""


class ServiceInstances:
    """The nodes that take calls to one service, as far as this node knows. See `Instances`.

    While the Store does not answer, nothing changes here.
    """

    def __init__(self, service: str) -> None:
        self.service: str = service

    def __repr__(self) -> str:
        return f"Instances({self.service!r})"

    def now(self) -> Sequence[Instance]:
        """Return the instances, ordered by id."""
        members = _directory().members(self.service)
        return [Instance(member.id, member.name, member.address, member.http) for member in members]

    async def watch(self) -> AsyncGenerator[Sequence[Instance], None]:
        """Yield the instances now, and again after each change. Endless; it may skip states."""
        last: Sequence[Instance] | None = None
        while True:
            found = self.now()
            if found != last:
                last = found
                yield found
            else:
                await _directory().wait_changed()


def _directory() -> ServiceDirectory:
    return current().bindings[ServiceDirectory]
