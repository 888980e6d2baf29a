"""Values of runs: large ones have pieces of their own, and encrypted ones say nothing to others."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from coterie import App, EncryptionKeys, Handle, Parked, step, wait_for
from coterie.errors import CorruptData, InvalidConfiguration, TooLarge
from coterie.testing import Cluster
from coterie.work.workflows import payloads

OLD, NEW = "o" * 32, "n" * 40
app = App("values")
go = app.signal("go", str)
shown = app.query("shown", str)
broken: list[int] = []


async def grow(text: str, times: int) -> str:
    return text * times


@app.workflow
async def large(text: str, times: int) -> int:
    grown = await step(grow, text, times)
    if broken:
        raise KeyError("a bug")
    return len(grown + await step(grow, text, 1))


async def entries(cluster: Cluster) -> dict[str, Any]:
    store = cluster.nodes[0].runtime.ports.store
    found: dict[str, Any] = {}
    more = True
    while more:
        page = await store.scan("values/workflow/", after=max(found, default=""), limit=10)
        found |= {entry.key: entry for entry in page.entries}
        more = page.more
    return found


async def test_large_values_do_not_travel_with_each_write() -> None:
    text = "x" * 300_000
    async with Cluster(app, nodes=2) as cluster:
        broken.append(1)
        run = await large.start(text, 5, id="1")
        with pytest.raises(Parked):
            await run.result()
        found = await entries(cluster)
        pieces = [each for key, each in found.items() if "/large/" in key]
        assert sum(len(each.value) for each in pieces) > 1_800_000
        assert all(len(each.value) < 1000 for key, each in found.items() if "/large/" not in key)
        broken.clear()
        await run.resume()
        assert await run.result() == 1_800_000
        assert await (await large.start(text, 5, id="1")).result() == 1_800_000
        left = await entries(cluster)
        assert all(each.lease for each in left.values()), "all of it ends with the run"


@app.workflow
async def passes_on(text: str) -> str:
    return await step(grow, text, 2)


async def test_a_large_result_that_a_step_has_had_before_is_kept() -> None:
    async with Cluster(app, nodes=1) as cluster:
        assert await passes_on("x" * 100_000) == "x" * 200_000
        assert all(each.lease for each in (await entries(cluster)).values())


@app.error
class Refused(Exception):
    """An answer of somebody else."""


async def refuse(text: str) -> None:
    if broken:
        raise Refused


@app.workflow
async def waits(text: str) -> str:
    await step(refuse, text)
    return await wait_for(go)


async def test_the_arguments_of_a_run_that_is_tried_again_last_as_long_as_it_does() -> None:
    broken.append(1)
    async with Cluster(app, nodes=1) as cluster:
        run = await waits.start("x" * 100_000)
        with pytest.raises(Refused):
            await run.result()
        assert all(each.lease for each in (await entries(cluster)).values())
        broken.clear()
        await run.retry()
        found = await entries(cluster)
        assert not any(each.lease for key, each in found.items() if "/large/" in key)


@app.workflow
async def shows_once(number: int = 0) -> int:
    if number:
        await step(grow, "x", number)
        return number
    shown.set("begun")
    return await shows_once.continue_as_new(1)


async def test_a_query_lasts_when_the_run_begins_anew_and_ends_with_it() -> None:
    async with Cluster(app, nodes=1) as cluster:
        run = await shows_once.start()
        assert await run.result() == 1
        assert await run.query(shown) == "begun"
        assert all(each.lease for each in (await entries(cluster)).values())


async def test_a_value_above_the_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(payloads, "MAX_BYTES", 100_000)
    async with Cluster(app, nodes=1):
        with pytest.raises(TooLarge, match="the limit is"):
            await large.start("x" * 200_000, 1)
        with pytest.raises(Parked, match="the result of the step 'grow' cannot be stored"):
            await large("x", 200_000)


async def until_it_waits(run: Handle[Any]) -> None:
    while (await run.workflow.runs().read(run.path)).status != "due":
        await asyncio.sleep(0.005)


def secret_app(keys: EncryptionKeys | None) -> tuple[App, Any]:
    app = App("values")
    app.signal("go", str)
    query = app.query("shown", str)

    @app.workflow(encrypt=keys)
    async def whisper(word: str) -> str:
        query.set(f"{word} shown")
        told = await step(grow, word, 2)
        return told + await wait_for(go)

    return app, whisper


async def test_encrypted_values_can_be_read_only_with_the_key() -> None:
    app, whisper = secret_app(EncryptionKeys(OLD))
    async with Cluster(app, nodes=1) as cluster:
        run = await whisper.start("secret", id="1")
        await run.signal(go, " told secretly")
        assert await run.result() == "secretsecret told secretly"
        assert await run.query(shown) == "secret shown"
        waits = await whisper.start("secret", id="2")
        await until_it_waits(waits)
        found = await entries(cluster)
        assert len(found) > 5
        assert not any(b"secret" in each.value for each in found.values())


async def test_keys_can_be_replaced_while_runs_wait(tmp_path: Any) -> None:
    engine = f"sqlite:///{tmp_path}/values.db"
    app, whisper = secret_app(EncryptionKeys(OLD))
    async with Cluster(app, nodes=1, engine=engine):
        waits = await whisper.start("secret", id="1")
        await until_it_waits(waits)
    app, whisper = secret_app(None)
    async with Cluster(app, nodes=1, engine=engine):
        with pytest.raises(CorruptData, match="are encrypted"):
            await whisper.handle("1").query(shown)
    app, whisper = secret_app(EncryptionKeys(NEW, OLD))
    async with Cluster(app, nodes=1, engine=engine):
        await whisper.handle("1").signal(go, "!")
        assert await whisper.run("secret", id="1") == "secretsecret!"


def test_keys_that_are_none_are_refused() -> None:
    with pytest.raises(InvalidConfiguration, match="at least 32 random characters"):
        EncryptionKeys("short")
    keys, others = EncryptionKeys(OLD), EncryptionKeys(NEW)
    sealed = keys.encrypt(b"x", "map", "a", bytes)
    assert keys.decrypt(sealed, "map", "a") == b"x"
    assert "secret" not in repr(keys) or OLD not in repr(keys)
    for scope, place, value in (
        ("map", "b", sealed),
        ("top", "a", sealed),
        ("map", "a", sealed[:-1]),
        ("map", "a", sealed[:7]),
    ):
        with pytest.raises(CorruptData, match="was changed, or is in a wrong place"):
            keys.decrypt(value, scope, place)
    with pytest.raises(CorruptData, match="a key that this program does not have"):
        others.decrypt(sealed, "map", "a")
