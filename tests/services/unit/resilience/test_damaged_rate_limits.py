"""The record of a rate limit was written by somebody else."""

import pytest

from coterie import App
from coterie._core.ports.store import Commit, Put
from coterie.errors import CorruptData
from coterie.services import RateLimit
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


async def test_a_damaged_rate_limit_record_raises_a_coterie_error_wherever_it_is_read() -> None:
    app = App("damaged")
    scarce = RateLimit(app, "scarce", rate=1.0, burst=2)

    async with Cluster(app, nodes=1) as cluster:
        assert cluster._engine is not None
        store = cluster._engine.store
        await scarce.acquire(units=2)
        page = await store.scan("damaged/", limit=1000)
        keys = [entry.key for entry in page.entries if "/member" not in entry.key]
        assert any("scarce" in key for key in keys), keys
        await store.commit(Commit(tuple(Put(key, b"\xc1") for key in keys)))
        with pytest.raises(CorruptData, match="the record of a rate limit cannot be decoded"):
            await scarce.acquire(units=2)
