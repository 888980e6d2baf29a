"""One tenant cannot take all places for the followers of topics."""

from __future__ import annotations

from contextlib import AsyncExitStack

import httpx
import pytest

from coterie import App
from coterie.access import Principal, Role
from coterie.node import Node, NodeConfig
from coterie.security.api_keys import ApiKeys

pytestmark = pytest.mark.exhaustive


async def test_a_tenant_leaves_places_for_the_others() -> None:
    app = App("editor")
    readers = app.grant(Role("reader"), to=["service:*"])
    app.topic("edits", str, partitions=1, per_tenant=True, subscribe=readers)
    gateway = {"api_keys": True, "topics": ["edits"], "max_topic_streams": 4}
    node = Node(app, NodeConfig(engine="memory:", http="127.0.0.1:0", gateway=gateway))
    await node.start()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(node.close)
        web = await stack.enter_async_context(httpx.AsyncClient(base_url=node.http_address, trust_env=False))
        streams = []

        async def is_admitted(tenant: str) -> bool:
            key = await ApiKeys(node.runtime).create(Principal("service", "page", tenant), 3600)
            request = web.stream("GET", "/topics/edits", headers={"Authorization": f"Bearer {key}"})
            streams.append(lines := (await stack.enter_async_context(request)).aiter_lines())
            return "overloaded" not in await anext(line async for line in lines if line.startswith("data"))

        tenants = ["greedy"] * 4 + ["modest"]
        assert [await is_admitted(each) for each in tenants] == [True, True, False, False, True]
