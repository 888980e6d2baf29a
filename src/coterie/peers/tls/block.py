"""The block that links a node's mutual TLS credentials to the member list."""

from collections.abc import Mapping
from typing import cast

from coterie._core.cluster.membership import MembershipBlock
from coterie._core.kernel.runtime import Block, Runtime

from .credentials import NodeCredentials


class TlsBlock(Block):
    """Tells the Wire which member to expect at an address.

    A node that uses a cluster key needs only this block. `CertificateBlock` extends it for certificate files.
    """

    name = "tls"
    order = 0
    serves_without_a_node = True

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self.credentials: NodeCredentials = cast("NodeCredentials", runtime.ports.credentials)
        self.credentials.registered_at = self._registered_at

    def _registered_at(self, address: str) -> list[str]:
        members = self.runtime.block(MembershipBlock).members
        return [member.identity for member in members if member.address == address and member.identity]

    def status(self) -> Mapping[str, object]:
        if self.credentials.current is None:
            return {}
        return {"certificate": "from the cluster key, whose holders can take any name"}
