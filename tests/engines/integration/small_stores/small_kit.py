"""What the tests of ZooKeeper and Consul share: clients, logins, and writes that bypass the engine."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
from lab import servers as lab

from coterie._core.node.engines import open_engine
from coterie._core.ports import Store
from coterie._core.system import SystemClock, SystemEntropy
from coterie.engines.zookeeper.client import ZooKeeperClient, ZooKeeperConfig
from coterie.engines.zookeeper.messages import FailedStep, Op, Step, multi, results

SERVERS = ("zookeeper", "consul")
SECRET = "right-secret"
LOGINS: dict[str, dict[str, Any]] = {
    "zookeeper": {"user": "ann", "password": SECRET},
    "consul": {"token": SECRET},
}


@asynccontextmanager
async def client(url: str) -> AsyncIterator[Store]:
    engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
    try:
        yield engine.store
    finally:
        await engine.close()


async def tell_zookeeper(cluster: lab.Cluster, op: Op | int, body: bytes) -> bytes:
    """Send a request with the cluster's own login."""
    plain = ZooKeeperClient(ZooKeeperConfig.from_url(cluster.engine_url), SystemEntropy(), lambda _: None)
    try:
        connection = await plain.connection()
        return (await connection.answer(connection.send(op, body)))[1]
    finally:
        await plain.close()


async def change_znodes(cluster: lab.Cluster, *steps: Step) -> None:
    done = results(await tell_zookeeper(cluster, Op.MULTI, multi(steps)))
    assert not any(isinstance(each, FailedStep) for each in done)


async def tell_consul(cluster: lab.Cluster, path: str, method: str = "PUT", **body: Any) -> Any:
    """Send a request with the token that may do everything."""
    url, made = f"https://{cluster.addresses[0]}/v1/{path}", cluster.certificates
    assert made is not None
    async with (
        aiohttp.ClientSession(headers={"x-consul-token": SECRET}, raise_for_status=True) as http,
        http.request(method, url, ssl=made.client_context(), **body) as answer,
    ):
        return await answer.json()
