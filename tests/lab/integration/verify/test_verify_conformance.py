"""`python -m lab verify URL --conformance` runs the suites beside the data that a server has."""

import asyncio
import json
import subprocess
import sys

import lab
import pytest
from lab.conformance import store_fixture
from lab.conformance.store.fixture import contents, put
from lab.verify.suites import ScratchNamespaces

from coterie._core.node.engines import open_engine
from coterie.errors import InvalidArgument

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres")]


async def test_each_check_gets_a_fresh_namespace_and_existing_data_is_untouched() -> None:
    async with (
        lab.start("postgres") as cluster,
        store_fixture(open_engine, f"{cluster.url}?schema=shop") as shop,
    ):
        await put(shop.store, "key", b"mine")
        command = ["verify", f"{cluster.url}?schema=shop", "--conformance", "--only", "closing_one", "--json"]
        told = json.loads(
            await asyncio.to_thread(subprocess.check_output, [sys.executable, "-m", "lab", *command])
        )
        assert told["store"]["kept"] == told["log"]["kept"] == ["closing_one_client_leaves_the_others"]
        assert await contents(shop.store) == {"key": b"mine"}
        async with store_fixture(
            open_engine, f"{cluster.url}?{told['left_behind'].replace('*', '1')}"
        ) as used:
            assert await contents(used.store) == {}
            assert await put(used.store, "key") > 2  # The check had this place.

        places = ScratchNamespaces(cluster.url)
        places.stem = told["left_behind"].removeprefix("schema=").removesuffix("*")
        async with store_fixture(open_engine, f"{cluster.url}?schema={places.stem}0") as taken:
            await put(taken.store, "key")
            with pytest.raises(InvalidArgument, match="is not empty"):
                await anext(places.run_suites())
            assert await contents(taken.store) == {"key": b""}
