"""An encrypted eventual map moves to a new key while its nodes run."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from coterie import App, idempotent
from coterie.access import EncryptionKeys
from coterie.crdt import PNCounter
from coterie.kernel.questions import TIMEOUT_S
from coterie.security.rekey import rekey
from coterie.state.merged import keeper
from coterie.testing import Cluster

OLD, NEW = "o" * 32, "n" * 32


@pytest.mark.slow
async def test_rekey_reports_the_old_key_until_nothing_needs_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, file = App("clinic"), tmp_path / "keys"
    file.write_text(OLD)
    secret = app.secret("keys", file=file, refresh_s=3600)
    visits = app.map("visits", PNCounter, consistency="eventual", encrypt=EncryptionKeys(secret))

    @app.service
    class Desk:
        @idempotent
        async def visit(self, who: str) -> None:  # This goes through the outbox.
            await visits.update(who, lambda count: count.add())

    def use(*keys: str) -> None:
        file.write_text("\n".join(keys))
        secret.reload()

    TIMEOUT_S.set(30)
    monkeypatch.setattr(keeper, "TIDY_S", 1)
    async with Cluster(app, nodes=2, lease_s=60) as cluster:
        runtime = cluster.nodes[0].runtime
        await visits.put("ada", 2, durable=True)
        await app.client(Desk).visit("bob")
        assert not await rekey(runtime)
        use(NEW, OLD)
        assert ("map visits", "remaining") in {(each.place, each.state) for each in await rekey(runtime)}
        await visits.update("ada", lambda count: count.add())
        while any(each.place.startswith(("map", "copy")) for each in await rekey(runtime)):
            await asyncio.sleep(0.05)

        stopped = [await cluster.stop(0) for _ in range(2)]
        use(NEW)
        await cluster.add()  # It has only what the engine has.
        for node in stopped:
            await cluster.restart(node)
        for node in cluster.nodes:
            with cluster.on(node):
                assert {each.key: each.value.value async for each in visits.scan()} == {"ada": 3, "bob": 1}
