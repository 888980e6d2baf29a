"""Opens the TCP wire with the credentials that the settings name."""

import socket

from coterie._core.errors import InvalidConfiguration
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.ports import Clock, Entropy, Wire
from coterie._core.ports.tls import Credentials

from .tcp import TcpWire, WireConfig
from .tls.credentials import FileCredentials, KeyCredentials


def open_credentials(app: str, config: NodeConfig, *, clock: Clock, entropy: Entropy) -> Credentials | None:
    """Return the Wire's mutual TLS credentials, from certificate files or else from the cluster key."""
    if config.tls == "mesh":
        return None
    directory = config.certificate_directory(app)
    members = config.tls_members.replace(",", " ").split()
    if config.certificates or members or (directory / "tls.crt").exists():
        return FileCredentials(directory.absolute(), members=members, clock=clock)
    if config.cluster_key:
        name = config.name or socket.gethostname()
        return KeyCredentials(config.cluster_key, app, name, clock=clock, entropy=entropy)
    if config.tls == "always":
        raise InvalidConfiguration(
            "tls=always needs a cluster key or certificates",
            hint="run `coterie security cluster-key`, or set certificates; see docs/how-to/security/tls.md",
        )
    return None


def open_wire(config: NodeConfig, *, entropy: Entropy, credentials: Credentials | None = None) -> Wire:
    """Return the Wire that carries calls between nodes."""
    only_tls = credentials is not None and (config.tls == "always" or not credentials.from_key)
    wire_config = WireConfig(
        cluster_key="" if only_tls else config.cluster_key,
        credentials=credentials,
        mesh=config.tls == "mesh",
    )
    return TcpWire(entropy=entropy, config=wire_config)
