"""A commit that is sent again after a lost answer must not write a step's record again."""

from __future__ import annotations

import pytest

from coterie import App, Unavailable, step
from coterie.engines.memory.store import MemoryStore
from coterie.ports.store import Commit
from coterie.testing import Cluster

app = App("shop")


async def charge() -> str:
    return "the receipt"


@app.workflow
async def checkout() -> int:
    return len(await step(charge))


async def test_a_record_is_written_once(monkeypatch: pytest.MonkeyPatch) -> None:
    apply, written = MemoryStore.commit, list[str]()

    async def lose_first_answer(store: MemoryStore, commit: Commit) -> int:
        revision = await apply(store, commit)
        if keys := [put.key for put in commit.puts if b"the receipt" in put.value]:
            written.extend(keys)
            if len(written) == 1:
                raise Unavailable("no answer")
        return revision

    monkeypatch.setattr(MemoryStore, "commit", lose_first_answer)
    async with Cluster(app, nodes=1):
        assert await checkout() == 11
    assert written.count(written[0]) == 1
