"""`coterie security cluster-key`: generates a cluster key."""

import secrets

from . import generator
from .generator import Terminal
from .options import as_json


@generator.command("security cluster-key", (as_json,))
def command(terminal: Terminal) -> None:
    """Print a new cluster key of 256 random bits. Nodes that share it connect by mutual TLS.

    Examples:
        (umask 077; coterie security cluster-key > cluster.key)
        COTERIE_CLUSTER_KEY=$(cat cluster.key) coterie run shop:app --listen 10.0.0.1:7400
    """
    key = f"cluster1_{secrets.token_hex(32)}"
    terminal.report(key, key=key)
