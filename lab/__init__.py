"""The tools with which Coterie itself is tested. They are in the repository, but not in the wheel.

`lab.servers` starts clusters of real engines on this machine and injects faults into them. Start reading
there; its main names are also exported here. `lab.conformance` checks an engine against the contract of its
port. `lab.verify` runs clients against a cluster under faults, and checks their history. `lab.judges` checks
Coterie's own guarantees in the simulator. `lab.cli` is the command line, `python -m lab`.

See docs/contributing/lab.md.

    import lab

    async with lab.start("etcd", members=3, network="proxy") as cluster:
        ...  # use cluster.url
        await cluster.kill(await cluster.leader())
        await cluster.leader()  # another one
        await cluster.partition({0}, {1, 2})
        await cluster.heal()
"""

from .servers import (
    ENGINES,
    Address,
    Binary,
    Certificates,
    Cluster,
    Driver,
    LabError,
    Member,
    NetworkKind,
    Options,
    Recipe,
    driver_of,
    find,
    install,
    start,
)

__all__ = [
    "ENGINES",
    "Address",
    "Binary",
    "Certificates",
    "Cluster",
    "Driver",
    "LabError",
    "Member",
    "NetworkKind",
    "Options",
    "Recipe",
    "driver_of",
    "find",
    "install",
    "start",
]
