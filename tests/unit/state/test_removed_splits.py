"""Whoever asks for a split learns what to use instead."""

from __future__ import annotations

import pytest

from coterie.errors import InvalidConfiguration
from coterie.kernel import NodeConfig

pytestmark = pytest.mark.exhaustive

INSTEAD = "one database; topics and actors still shard"


@pytest.mark.parametrize(
    "store",
    [
        "orders=postgres://ada:hunter2@a/shop,postgres://b/shop",
        "postgres://ada:hunter2@main/shop orders=sqlite:///a.db",
        "postgres://ada:hunter2@a/shop,postgres://b/shop",
    ],
)
def test_a_store_of_several_databases_is_refused(store: str) -> None:
    with pytest.raises(InvalidConfiguration, match="splits were removed") as caught:
        NodeConfig(store=store)
    assert INSTEAD in caught.value.hint
    assert "hunter2" not in str(caught.value)


def test_one_database_may_have_several_servers_and_options() -> None:
    url = "postgres://a:5432,b:5432/shop?sslmode=require&application_name=shop"
    assert NodeConfig(store=url).store == url
