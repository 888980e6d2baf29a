"""A Redis that would forget started tasks is refused, unless the operator accepts that."""

import pytest
from lab import servers as lab
from redis_kit import raw

from coterie import App, Node, NodeConfig
from coterie.errors import InvalidConfiguration

pytestmark = [pytest.mark.ci, pytest.mark.servers("redis")]


async def test_a_server_without_appendonly_is_refused_and_left_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    app = App("shop")
    stock = app.map("stock", int)
    async with lab.start("redis", settings={"appendonly": "no"}) as server:
        node = Node(app, NodeConfig(engine=server.url, http="off"))
        with pytest.raises(InvalidConfiguration, match=r"appendonly yes.*COTERIE_DATA_LOSS=accept"):
            await node.start()
        with pytest.raises(InvalidConfiguration, match="appendonly"):
            await app.connect(server.url).__aenter__()
        assert await raw(server, "DBSIZE") == 0
        monkeypatch.setenv("COTERIE_DATA_LOSS", "accept")
        async with app.connect(server.url):
            await stock.put("tea", 1)


@pytest.mark.parametrize(("appendonly", "data_loss"), [("yes", ""), ("no", "accept")])
async def test_a_managed_server_that_forbids_config_is_accepted(
    monkeypatch: pytest.MonkeyPatch, appendonly: str, data_loss: str
) -> None:
    app = App("shop")
    stock = app.map("stock", int)
    if data_loss:
        monkeypatch.setenv("COTERIE_DATA_LOSS", data_loss)
    settings = {"appendonly": appendonly, "maxmemory": "100mb", "maxmemory-policy": "volatile-lru"}
    async with lab.start("redis", settings=settings) as server:
        await raw(server, "ACL", "SETUSER", "ann", "on", ">a", "~*", "+@all", "-@admin", "-config")
        async with app.connect(server.url.replace("//", "//ann:a@")):
            await stock.put("tea", 1)
