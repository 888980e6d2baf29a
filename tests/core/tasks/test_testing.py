"""What people do in the tests of their own programs: mocks, and Starlette's client."""

from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import pytest
from fastapi import FastAPI
from starlette.testclient import TestClient

from coterie import App, step
from coterie.errors import InvalidConfiguration, Parked
from coterie.testing import cluster_fixture

app = App("mailing")
progress = app.query("progress", int)
cluster = cluster_fixture(app)


def deliver(address: str) -> str:
    return address


@app.task
def send(address: str) -> str:
    progress.sync.report(1)
    return deliver(address)


@app.workflow
async def greet(address: str) -> str:
    return await step(deliver, address)


@pytest.mark.parametrize("kind", [Mock, MagicMock, AsyncMock])
def test_a_mock_can_be_a_step(cluster: Any, kind: Callable[..., Mock]) -> None:
    with patch(f"{__name__}.deliver", kind(return_value="sent")) as mock:
        assert greet.sync("ada") == "sent"
    mock.assert_called_once_with("ada")


def test_a_mock_as_a_result_is_refused(cluster: Any) -> None:
    with patch(f"{__name__}.deliver"), pytest.raises(Parked, match="MagicMock"):
        send.sync("ada")


def test_a_plain_task_reports_its_progress(cluster: Any) -> None:
    run = send.sync.start("ada")
    assert (run.result(), run.query(progress)) == ("ada", 1)


def test_a_client_with_a_loop_of_its_own_reaches_the_cluster(cluster: Any) -> None:
    node = app.asgi()
    api = FastAPI(lifespan=node.lifespan)
    api.add_middleware(node.middleware)

    @api.get("/plain")
    def plain() -> str:
        return send.sync("ada")

    @api.get("/async")
    async def asynchronous() -> str:
        return await send("bob")

    with TestClient(api) as client:
        assert [client.get(path).json() for path in ("/plain", "/async")] == ["ada", "bob"]
    assert len(send.sync.find()) == 2


def test_a_schedule_below_a_task_is_refused() -> None:
    other = App("other")

    def tick() -> None: ...

    with pytest.raises(InvalidConfiguration, match="above"):
        other.task(other.every(1)(tick))
