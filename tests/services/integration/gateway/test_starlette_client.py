"""Starlette's test client has a loop of its own, and still reaches the cluster of the test."""

from typing import Any

import pytest
from starlette.testclient import TestClient

from coterie import App
from coterie.services import service
from coterie.testing import cluster_fixture

pytestmark = pytest.mark.ci

app = App("mailing")
cluster = cluster_fixture(app)


@app.task
def send(address: str) -> str:
    return address


@service(app)
class Office:
    async def post(self, address: str) -> str:
        return await send(address)


def test_the_client_calls_a_service_of_the_cluster(cluster: Any) -> None:
    with TestClient(app.asgi(), base_url="http://localhost") as client:
        assert client.post("/Office/post", json={"address": "eve"}).json() == "eve"
    assert len(send.sync.find()) == 1
