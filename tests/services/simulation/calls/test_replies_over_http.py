"""A reply has every field for which the OpenAPI document names a default."""

import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest
from over_http import http
from virtual import virtual

from coterie import App
from coterie.services import service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


class Line(msgspec.Struct, omit_defaults=True, rename="camel"):
    sku: str
    unit_count: int = 1


@dataclass
class Order:
    lines: list[Line]
    is_paid: bool = False


app = App("shop")
TEA = {"sku": "tea", "unitCount": 1}


@service(app)
class Shop:
    async def echo(self, order: Order) -> Order:
        return order

    async def anything(self) -> Any:
        return {"lines": [Line("tea")]}

    async def lines(self) -> AsyncIterator[Line]:
        yield Line("tea")


@virtual
async def test_results_and_items_have_the_fields_with_their_default() -> None:
    async with Cluster(app, nodes=1) as cluster, http(cluster.nodes[0]) as web:
        answer = await web.post("/Shop/echo", json={"order": {"lines": [{"sku": "tea"}]}})
        assert answer.json() == {"lines": [TEA], "is_paid": False}
        assert (await web.post("/Shop/anything")).json() == {"lines": [TEA]}
        assert json.dumps(TEA, separators=(",", ":")) in (await web.post("/Shop/lines")).text


@virtual
async def test_the_document_names_no_default_that_a_problem_leaves_out() -> None:
    async with Cluster(app, nodes=1) as cluster, http(cluster.nodes[0]) as web:
        schemas = (await web.get("/openapi.json")).json()["components"]["schemas"]
        problem = (await web.post("/Shop/echo", json={"tip": 1})).json()
        for name, sent in (("Problem", problem), ("ArgumentFault", problem["errors"][0])):
            assert {field for field, each in schemas[name]["properties"].items() if "default" in each} <= set(
                sent
            )
