"""Clusters of real engines on this machine, to test against and to inject faults into.

`start` returns a `Cluster`; start reading at `cluster.py`. A cluster uses these parts:

    driver     configures and queries the servers of one engine; `registry` lists the drivers
    binaries   finds the engine's executable, which `install` can download or build
    network    assigns addresses, and injects network faults through a `proxy` or `namespaces`
    keeper     a supervisor process that owns the servers and proxies, so that none outlives its test

See docs/contributing/lab.md.
"""

from collections.abc import Mapping
from pathlib import Path

from .binaries import Binary, Recipe
from .cluster import Cluster
from .driver import Driver, Member, Options
from .errors import LabError
from .install import install
from .moving_address import MovingAddress
from .network import Address, NetworkKind
from .registry import ENGINES, driver_of, find
from .tls import Certificates

__all__ = [
    "ENGINES",
    "Address",
    "Binary",
    "Certificates",
    "Cluster",
    "Driver",
    "LabError",
    "Member",
    "MovingAddress",
    "NetworkKind",
    "Options",
    "Recipe",
    "driver_of",
    "find",
    "install",
    "start",
]


def start(
    engine: str,
    *,
    members: int = 1,
    network: NetworkKind = "direct",
    user: str | None = None,
    password: str | None = None,
    token: str | None = None,
    tls: bool = False,
    full_build: bool = False,
    settings: Mapping[str, str] | None = None,
    folder: Path | None = None,
    timeout_s: float | None = None,
) -> Cluster:
    """Return a cluster of `engine` that starts when it is entered and ends when it is left.

    `members` is 1 or 3. `network` is "direct", "proxy" (cuts and latency without privileges) or "namespaces"
    (needs root). See `Options` for `user` to `settings`. Data and logs are in `folder`, which must be empty
    and is kept, or else in a temporary folder that is removed. No wait takes longer than `timeout_s`:
    by default 30 s, or more for engines that start slowly.

    Raises:
        LabError: the engine is unknown, its program is not installed, or an option is invalid.
    """
    find(engine, tls=tls or full_build)
    options = Options(
        user=user,
        password=password,
        token=token,
        tls=tls,
        full_build=full_build,
        settings=dict(settings or {}),
    )
    return Cluster(
        driver_of(engine),
        members=members,
        network=network,
        options=options,
        folder=folder,
        timeout_s=timeout_s,
    )
