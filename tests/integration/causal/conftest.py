"""Two nodes that know each other and cannot reach each other."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from causal_sample import app, notes

from coterie.testing import Cluster


@pytest.fixture
async def split() -> AsyncIterator[Cluster]:
    async with Cluster(app, nodes=2, lease_s=600) as cluster:
        await notes.update("hello", lambda note: note.set("both"), write=2)
        cluster.network.cut("notes-1", "notes-2")
        yield cluster
