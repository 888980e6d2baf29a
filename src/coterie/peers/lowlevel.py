"""The parts of `coterie.peers` on which other extensions are built."""

from .tcp.links import TcpLinks
from .tls.credentials import NodeCredentials

__all__ = ["NodeCredentials", "TcpLinks"]
