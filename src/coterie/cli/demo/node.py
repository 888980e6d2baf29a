"""One node of the demo. It is `coterie run`, except that some of its connections lead through a proxy."""

from __future__ import annotations

import os
from typing import cast

import msgspec

from ...kernel.telemetry.log_output import configure
from ...node import NodeConfig, Ports, load_app
from ...ports.log import Log, LogGuarantees
from ...ports.store import StoreGuarantees
from ...ports.system import SystemClock, SystemEntropy
from ...testing.lab.routed_wire import RoutedWire
from ..options import run_async
from ..run import serve
from .remote_store import RemoteLog, RemoteStore

__all__ = ["TARGET", "VARIABLE", "Plan"]

TARGET = "coterie.cli.demo.shop"
VARIABLE = "DEMO_NODE"


class Plan(msgspec.Struct, frozen=True):
    """What a node gets as JSON in `VARIABLE`. `routes` has the proxy for each address beyond the link."""

    name: str
    data: str
    listen: str
    database: str
    guarantees: tuple[StoreGuarantees, LogGuarantees]
    routes: dict[str, str]


async def _run(plan: Plan) -> None:
    entropy = SystemEntropy()
    wire = RoutedWire(plan.routes, entropy=entropy)
    store = RemoteStore(wire.connect(plan.database), plan.guarantees[0])
    log = cast("Log", RemoteLog(wire.connect(plan.database), plan.guarantees[1]))
    ports = Ports(clock=SystemClock(), entropy=entropy, store=store, log=log, wire=wire, engines=())
    config = NodeConfig(
        name=plan.name, data=plan.data, listen=plan.listen, http="127.0.0.1:0", gateway={"console": True}
    )
    configure(config.log_level, config.log_format, config.name, own_process=True)
    try:
        await serve(load_app(TARGET), config, until_eof=True, as_json=True, ports=ports)
    finally:
        await wire.close()


if __name__ == "__main__":
    run_async(_run(msgspec.json.decode(os.environ[VARIABLE], type=Plan)))
