"""A task that is started over HTTP behaves like one that is started in any other way."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
from core.tasks.test_every_way import PLACES, Shop, behaves_as_always, load

from coterie import Node, NodeConfig, Principal
from coterie._ops.http import GatewayConfig
from coterie._ops.http.api_keys import ApiKeys
from coterie.access import Role, grant, restrict
from coterie.errors import PermissionDenied, TooLarge
from coterie.services import ServiceBlock, ServiceSettings
from coterie.testing import Cluster

pytestmark = pytest.mark.nightly


class Serving(Cluster):
    async def _start(self, config: NodeConfig) -> Node:
        return await super()._start(
            config.with_settings(ServiceSettings(workflows=dict.fromkeys(PLACES, ())))
        )


class WebShop(Shop):
    cluster = Serving

    def restrict(self) -> None:
        restrict(self.app, self.task, start=grant(self.app, Role("staff"), to=["user:ada"]))
        self.app.use(ServiceBlock)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with super().running():
            self.keys = ApiKeys(self.node.runtime)
            transport = httpx.ASGITransport(self.node._open_gateway(GatewayConfig(api_keys=True)))
            async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as self.web:
                yield

    async def http(self, order: str, who: Principal) -> Any:
        headers = {"Authorization": f"Bearer {await self.keys.create(who, 60)}"}
        body = {"arguments": {"order": order}}
        answer = await self.web.post(f"/workflows/{self.task.name}/start", json=body, headers=headers)
        if answer.is_error:
            raise {403: PermissionDenied, 413: TooLarge}[answer.status_code](answer.text)
        return await self.task.handle(answer.json()["id"]).result()


@pytest.mark.parametrize("place", PLACES)
async def test_a_task_behaves_the_same_over_http(
    place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await behaves_as_always(WebShop(tmp_path, load(monkeypatch), place), "http", caplog)
