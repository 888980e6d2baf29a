"""A tenant takes the names that another one needs: run ids, locks and idempotency keys."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from coterie import App, idempotency_key, idempotent, sleep, step
from coterie.access import as_tenant, principal
from coterie.errors import Cancelled, InvalidArgument, InvalidConfiguration, NotFound, PermissionDenied
from coterie.node.compatibility import compare
from coterie.testing import Cluster

pytestmark = pytest.mark.exhaustive

app = App("saas")
one_each = app.queue("one-each", per_key=1)
marks = app.map("marks", bool, per_tenant=True)


@app.service
class Desk:
    @idempotent
    async def whose(self) -> str:
        return principal().tenant


desk = app.client(Desk)


@app.workflow(per_tenant=True)
async def order() -> str:
    return await step(desk.whose)


async def mark() -> None:
    await marks.put("began", True)


@app.workflow(per_tenant=True)
async def forever() -> None:
    await step(mark)
    await sleep(86400)


@app.workflow
async def parent() -> None:
    await step(forever)


async def began() -> None:
    while not await marks.get("began"):
        await asyncio.sleep(0.01)


async def test_each_tenant_has_its_own_run_ids_and_idempotency_keys() -> None:
    async with Cluster(app, nodes=1, lease_s=60):
        for tenant, id_ in (("evil", "a/1"), ("acme", "a/1"), ("acme/a", "1")):
            with as_tenant(tenant):
                with pytest.raises(NotFound):
                    await order.handle(id_).result()
                (run,) = await asyncio.gather(order.options(id=id_).start(), return_exceptions=True)
                assert not isinstance(run, BaseException)
                assert (run.id, await order.handle(id_).result()) == (id_, tenant)
                assert await (await run.fork("1", id="copy")).result() == tenant
                assert await (await order.options(id="last", debounce_s=0.01).start()).result() == tenant
                with idempotency_key("same"):
                    assert await desk.whose() == tenant
        with pytest.raises(PermissionDenied, match="belongs to none"):
            await order.options(id="acme/2").start()


async def test_each_tenant_has_its_own_keys_in_a_queue() -> None:
    async with app.connect("memory:"):
        with as_tenant("acme"):
            run = await order.options(queue=one_each, key="ada").start()
            assert (await order.runs().read(run.path)).key == "acme/ada"


async def test_a_parent_cancels_its_tenant_s_child() -> None:
    async with Cluster(app, nodes=1, lease_s=60) as cluster:
        with as_tenant("acme"):
            run = await parent.start()
            await began()
            await run.cancel()
            with pytest.raises(Cancelled):
                await run.result()
        store = cluster.nodes[0].runtime.ports.store
        assert len((await store.scan("saas/workflow/ended/")).entries) == 2


async def test_each_tenant_has_its_own_locks() -> None:
    async def is_free(lock: Any, tenant: str) -> bool:
        with as_tenant(tenant):
            try:
                async with lock:
                    return True
            except InvalidArgument:  # This task holds it already.
                return False

    options: dict[str, Any] = {"per_tenant": True}
    locks = app.lock("x", **options), app.election("x", **options), app.semaphore("x", 1, **options)
    async with Cluster(app, nodes=1, lease_s=60), app.lock("acme/x"):
        for lock in (*locks, app.read_write_lock("x", **options).write):
            with as_tenant("evil"):
                async with lock:
                    assert [await is_free(lock, "acme"), await is_free(lock, "evil")] == [True, False]
            with pytest.raises(PermissionDenied, match="belongs to none"):
                await lock.acquire()


def test_per_tenant_cannot_change_unnoticed() -> None:
    old, new = App("saas"), App("saas")
    for version, each in enumerate((old, new), 1):
        each.lock("x", per_tenant=each is new)
        each.workflow(version=version, per_tenant=each is new)(mark)
    found = {(each.what, str(each.verdict)) for each in compare(old, new)}
    assert found >= {("the lock 'x'", "two steps"), ("the workflow 'mark@2'", "breaks")}
    with pytest.raises(InvalidConfiguration, match="same per_tenant"):
        new.workflow(mark)
