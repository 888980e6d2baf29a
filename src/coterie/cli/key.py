"""`coterie key`: makes a cluster key."""

from __future__ import annotations

import secrets

import click

from .options import Command, as_json, epilog
from .output import echo, print_json

__all__ = ["command"]


@click.command(
    "key",
    cls=Command,
    epilog=epilog(
        "(umask 077; coterie key > cluster.key)",
        "COTERIE_CLUSTER_KEY=$(cat cluster.key) coterie run shop:app --listen 10.0.0.1:7400",
    ),
)
@as_json
def command(json_: bool) -> None:
    """Print a new cluster key of 256 random bits. Nodes that share it connect by mutual TLS."""
    key = f"cluster1_{secrets.token_hex(32)}"
    if json_:
        print_json({"key": key})
    else:
        echo(key)
