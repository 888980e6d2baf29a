"""A wire whose calls take a detour, such as through a proxy that can cut them off."""

from __future__ import annotations

from collections.abc import Mapping

from ...engines.tcp import TcpWire
from ...engines.tcp.channel import TcpChannel
from ...ports import Entropy

__all__ = ["RoutedWire"]


class RoutedWire(TcpWire):
    """Connects to `routes[address]` in place of each address that has a route."""

    def __init__(self, routes: Mapping[str, str], *, entropy: Entropy) -> None:
        super().__init__(entropy=entropy)
        self._routes = routes

    def connect(self, address: str) -> TcpChannel:
        return super().connect(self._routes.get(address, address))
