"""Values of runs: large ones have pieces of their own, and encrypted ones say nothing to others."""

import asyncio
from typing import Any

import pytest
from payload_codecs import Encrypting
from virtual import deploy, entries, on_cluster, virtual

from coterie import App, receive, step
from coterie._core.ports.store import Entry
from coterie._core.storage.versions import markers_prefix
from coterie.errors import CorruptData, Parked, TooLarge
from coterie.testing import Cluster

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


async def stored(cluster: Cluster) -> list[Entry]:
    return await entries(cluster.nodes[0].runtime.ports.store, app)


async def lasting_bytes(cluster: Cluster) -> int:
    """Return the size of the values that do not expire, apart from the record of Coterie's release."""
    lasting = (each for each in await stored(cluster) if not each.lease)
    return sum(len(each.value) for each in lasting if not each.key.startswith(markers_prefix(app.name)))


@virtual
async def test_large_values_do_not_travel_with_each_write() -> None:
    text = "x" * 300_000
    async with Cluster(app, nodes=2) as cluster:
        broken.append(1)
        run = await large.options(id="1").start(text, 5)
        with pytest.raises(Parked):
            await run.result()
        assert await lasting_bytes(cluster) > 1_800_000
        before = {(each.key, each.version) for each in await stored(cluster)}
        await run.retry()
        with pytest.raises(Parked):
            await run.result()
        written = [each for each in await stored(cluster) if (each.key, each.version) not in before]
        assert 0 < sum(len(each.value) for each in written) < 2000
        broken.clear()
        await run.retry()
        assert await run.result() == 1_800_000
        assert await (await large.options(id="1").start(text, 5)).result() == 1_800_000
        assert await lasting_bytes(cluster) == 0, "all of it ends with the run"


@app.workflow
async def passes_on(text: str) -> str:
    return await step(grow, text, 2)


@on_cluster(app)
async def test_a_large_result_that_a_step_has_had_before_is_kept(cluster: Cluster) -> None:
    assert await passes_on("x" * 100_000) == "x" * 200_000
    assert await lasting_bytes(cluster) == 0


@app.error
class Refused(Exception):
    """An answer of somebody else."""


async def refuse(text: str) -> None:
    if broken:
        raise Refused


@app.workflow
async def waits(text: str) -> str:
    await step(refuse, text)
    return await receive(go)


@virtual
async def test_the_arguments_of_a_run_that_is_tried_again_last_as_long_as_it_does() -> None:
    broken.append(1)
    async with Cluster(app, nodes=1) as cluster:
        run = await waits.start("x" * 100_000)
        with pytest.raises(Refused):
            await run.result()
        assert await lasting_bytes(cluster) == 0
        broken.clear()
        await run.retry()
        assert await lasting_bytes(cluster) > 100_000


@app.workflow
async def shows_once(number: int = 0) -> int:
    if number:
        await step(grow, "x", number)
        return number
    shown.set("begun")
    return await shows_once.continue_as_new(1)


@on_cluster(app, needs_virtual_time=True)
async def test_a_query_value_survives_continue_as_new_and_expires_with_the_run(cluster: Cluster) -> None:
    run = await shows_once.start()
    assert await run.result() == 1
    assert await run.query(shown) == "begun"
    assert await lasting_bytes(cluster) == 0


@on_cluster(app)
async def test_a_value_above_the_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("writer", "payloads"):
        monkeypatch.setattr(f"coterie._core.runs.{module}.MAX_BYTES", 35_000)
    with pytest.raises(TooLarge, match="the limit is"):
        await large.start("x" * 200_000, 1)
    with pytest.raises(Parked, match="the result of the step 'grow' cannot be stored"):
        await large("x", 200_000)


def secret_app(codec: Encrypting | None) -> tuple[App, Any]:
    app = App("values", payload_codec=codec)
    app.signal("go", str)
    query = app.query("shown", str)

    @app.workflow
    async def whisper(word: str) -> str:
        query.set(f"{word} shown")
        told = await step(grow, word, 2)
        return told + await receive(go)

    return app, whisper


@virtual
async def test_encrypted_values_can_be_read_only_with_the_key() -> None:
    app, whisper = secret_app(Encrypting("o"))
    async with Cluster(app, nodes=1) as cluster:
        run = await whisper.options(id="1").start("secret")
        await run.signal(go, " told secretly")
        assert await run.result() == "secretsecret told secretly"
        assert await run.query(shown) == "secret shown"
        await whisper.options(id="2").start("secret")
        await asyncio.sleep(1)
        found = await stored(cluster)
        assert len(found) > 5
        assert not any(b"secret" in each.value for each in found)


@virtual
async def test_encryption_keys_can_be_rotated_while_runs_wait() -> None:
    app, whisper = secret_app(Encrypting("o"))
    async with Cluster(app, nodes=1) as cluster:
        await whisper.options(id="1").start("secret")
        await asyncio.sleep(1)

        app, whisper = secret_app(None)
        await deploy(cluster, app)
        with pytest.raises(CorruptData, match="this program has none"):
            await whisper.handle("1").query(shown)

        app, whisper = secret_app(Encrypting("no"))
        await deploy(cluster, app)
        await whisper.handle("1").signal(go, "!")
        assert await whisper.options(id="1").run("secret") == "secretsecret!"
