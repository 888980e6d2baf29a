"""The members of a union arrive at a service as they were sent."""

import httpx
import pytest
from core.tasks.test_task_values import VALUES, Approve, Reject, Value, check_same

from coterie import App
from coterie.services import client, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

app = App("values")


@service(app)
class Desk:
    async def echo(self, values: list[Value], unused: int = 0) -> list[Value]:
        return values

    async def decide(self, decision: Approve | Reject) -> Approve | Reject:
        return decision


@pytest.mark.parametrize("value", VALUES)
async def test_each_member_of_a_union_arrives_as_itself(value: Value) -> None:
    async with Cluster(app, nodes=1):
        [got] = await client(app, Desk).echo([value])
        check_same(got, value)


async def test_json_names_the_class_unless_the_fields_identify_it() -> None:
    transport = httpx.ASGITransport(app.asgi())
    async with (
        Cluster(app, nodes=1),
        httpx.AsyncClient(transport=transport, base_url="http://localhost") as http,
    ):

        async def decide(decision: dict[str, str]) -> httpx.Response:
            return await http.post("/Desk/decide", json={"decision": decision})

        approved = {"$type": "Approve", "by": "a"}
        assert (await decide(approved)).json() == approved
        assert (await decide({"by": "a", "reason": "late"})).json()["$type"] == "Reject"
        assert "fits several of Approve, Reject" in (await decide({"by": "a"})).text
        assert "must be one of" in (await decide({"$type": "Other"})).text
        assert {"Approve", "Patch"} <= (await http.get("/openapi.json")).json()["components"][
            "schemas"
        ].keys()
