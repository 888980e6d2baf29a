"""Service discovery: list the nodes that host a service, and watch that list for changes."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence

import msgspec

from coterie._core.ports.context import current

from .directory import ServiceDirectory

__all__ = ["Instance", "ServiceInstances"]


class Instance(msgspec.Struct, frozen=True):
    """A node that accepts calls to a service."""

    id: str
    """The node's id, which changes every time the node starts."""
    node: str
    address: str
    """The address at which other nodes call this node."""
    http: str = ""
    """The base URL of the node's HTTP gateway, or an empty string."""


class ServiceInstances:
    """The local node's view of the nodes that accept calls to one service. See `Instances`.

    The view does not change while the Store is unreachable.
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
        """Yield the current instances, then again after each change, forever. States may be skipped."""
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
