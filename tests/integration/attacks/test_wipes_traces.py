"""The attacker is an administrator with the engine's password, who does harm and tries to hide it."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from pathlib import Path
from typing import Any

import pytest
from guarded_shop import app, audited, served

from coterie.access import Principal
from coterie.cli.main import main
from coterie.errors import CorruptData, NotFound, Unavailable
from coterie.ports.store import Commit, Put
from coterie.security import permission_block
from coterie.security.audit import AuditEvent, AuditLog, Checkpoint
from coterie.security.permission_block import PermissionBlock

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("attack", ["edit", "garble", "remove", "behead", "truncate", "wipe", "rebuild"])
async def test_every_way_to_wipe_shows(attack: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "coterie.audit")
    async with served() as (node, _):
        log, store, witness = (
            AuditLog.of(node.runtime),
            node.runtime.ports.store,
            node.runtime.block(PermissionBlock),
        )
        await witness.sync()
        before = (await store.scan("shop/audit/t")).entries  # The tiles and the checkpoint.
        await log.append("run", "harm", who="mallory")
        await log.append("run", "more")
        await witness.sync()
        kept = [Checkpoint.parse(next(line for line in caplog.messages if "mallory" in line).split()[0])]
        assert (await log.verify(kept)).size == 3
        first, harm, last = (await store.scan("shop/audit/links/")).entries
        inside = {
            "edit": Commit((Put(harm.key, harm.value.replace(b"mallory", b"ada")),)),
            "garble": Commit((Put(harm.key, b"\xff"),)),
            "remove": Commit((), (harm.key,)),
            "behead": Commit((), (first.key, harm.key)),
        }
        cut = Commit(tuple(Put(each.key, each.value) for each in before), (last.key, harm.key))
        if attack == "wipe":
            cut = Commit((), tuple(each.key for each in (*before, first, harm, last)))
        async with witness._syncing:  # The attacker is done before the node looks again.
            await store.commit(inside.get(attack) or cut)
            for _ in range(3 if attack == "rebuild" else 0):
                await log.append("run", "harmless")
        with pytest.raises(CorruptData, match="tampered"):
            await log.verify([] if attack in inside else kept)
        if attack not in inside:  # The tree itself is sound, but the node remembers another one.
            assert "tamper" in [action for _, action, _, _ in await audited(node)]


async def test_a_link_cannot_be_hidden_under_another_key() -> None:
    async with app.connect("memory:") as connection:
        log, store = AuditLog.of(connection.runtime), connection.runtime.ports.store
        await write_aged(log, *[0] * 12)
        link = await store.get("shop/audit/links/000000000000010")
        await store.commit(Commit((Put(link.key[:-1], link.value),), (link.key,)))
        with pytest.raises(CorruptData, match="foreign"):
            await log.verify()


async def write_aged(log: AuditLog, *ages_in_days: float) -> None:
    for age in ages_in_days:
        await log.write([AuditEvent(time.time() - age * 86400, "", "ada", "run", str(age))])


async def test_nodes_trim_by_age_and_a_day_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def ages() -> list[str]:
        events = [each async for link in log.newest_first() for each in link.events]
        return [each.target for each in events[::-1] if each.who == "ada"]

    async with app.connect(engine := f"sqlite:///{tmp_path}/shop.db") as connection:
        log = AuditLog.of(connection.runtime)
        await write_aged(log, *[500] * 120)
        expired = await log.head()
        await write_aged(log, 450, 420, 399, 600, 600)  # Backdated links must not take earlier ones along.
        kept = await log.head()
        await log.trim(400 * 86400)
        assert await ages() == ["500", "450", "420", "399", "600", "600"]
        monkeypatch.setattr(permission_block, "_TRIM_S", 0.01)
        async with served(engine=engine):
            while "450" in await ages():
                await asyncio.sleep(0.01)
        await log.trim(400 * 86400)
        assert await ages() == ["420", "399", "600", "600"]
        await log.verify([kept])
        with pytest.raises(NotFound, match="begins with link 122"):
            await log.verify([expired])


async def test_trimming_deletes_the_tiles_of_what_is_gone() -> None:
    async with app.connect("memory:") as connection:
        log, store = AuditLog.of(connection.runtime), connection.runtime.ports.store
        await write_aged(log, *[500] * 513, 1)
        kept = await log.head()
        await log.trim(400 * 86400)
        tiles = [each.key for each in (await store.scan("shop/audit/tiles/")).entries]
        assert tiles == ["shop/audit/tiles/0/2", "shop/audit/tiles/1/0"]
        assert (await log.verify([kept])).size == 515


async def test_a_starting_node_logs_a_checkpoint(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "coterie.audit")
    async with app.connect(engine := f"sqlite:///{tmp_path}/shop.db") as connection:
        await write_aged(log := AuditLog.of(connection.runtime), 0)
        head = await log.head()
    async with served(engine=engine) as (node, _):
        await audited(node)
    assert str(head) in caplog.text


async def test_a_backdated_link_raises_the_alarm() -> None:
    async with served() as (node, _):
        await audited(node)
        await write_aged(AuditLog.of(node.runtime), 29)
        assert "tamper" in [action for _, action, _, _ in await audited(node)]


async def test_concurrent_writers_lose_nothing(tmp_path: Path) -> None:
    async with served(engine=f"sqlite:///{tmp_path}/shop.db") as (node, _):
        log = AuditLog.of(node.runtime)
        await asyncio.gather(*(log.append("run", "it", f"{n}\ud800") for n in range(8)))
        assert len({detail for _, action, detail, _ in await audited(node) if action == "run"}) == 8
        await log.verify()


async def test_a_flood_hides_no_audited_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(permission_block, "_MAX_DENIALS", 5)
    monkeypatch.setattr(permission_block, "_MAX_PENDING", 8)
    async with served() as (node, web):
        block = node.runtime.block(PermissionBlock)
        await block.sync()
        async with block._syncing:  # Nothing is written meanwhile.
            for n in range(100):
                block.denied(Principal("user", str(n)), "read", "stock", "no")
            assert [(await web.post("/Shop/buy")).status_code for _ in range(4)] == [200, 200, 200, 503]
            assert (await web.post("/Shop/echo")).status_code == 200
        events = await audited(node)
        assert [action for _, action, _, _ in events] == ["load", *["read"] * 5, *["call"] * 3, "various"]
        assert events[-1][3] == 95


@pytest.fixture
def coterie(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Any:
    def run(line: str, exit_code: int = 0) -> Any:
        if exit_code:
            with pytest.raises(SystemExit, match=str(exit_code)):
                main([*line.split(), "--json"])
        else:
            main([*line.split(), "--json"])
        return json.loads(capsys.readouterr().out or "null")

    monkeypatch.chdir(tmp_path)
    return run


def test_the_ca_records_its_commands(coterie: Any) -> None:
    Path("plain_shop.py").write_text("from coterie import App\napp = App('shop')")
    coterie("security ca init plain_shop.py --name one")
    coterie("security ca issue plain_shop.py laptop")
    coterie("security ca deny plain_shop.py laptop")
    assert [(each["target"], each["detail"]) for each in coterie("security audit plain_shop.py")] == [
        ("coterie security ca issue", "name=laptop lifetime_s=7776000.0"),
        ("coterie security ca deny", "name=laptop"),
    ]


def test_restoring_an_export_does_not_roll_the_log_back(coterie: Any) -> None:
    coterie("maps put guarded_shop stock tea 7")
    coterie("data export guarded_shop before.data")
    coterie("maps put guarded_shop stock tea 0")
    coterie("maps put guarded_shop stock tea 1 --data unrelated")
    for data, commands in (
        (".coterie", ["put", "export", "put", "import"]),
        ("empty", ["put", "export", "import"]),
        ("unrelated", ["put", "import"]),
    ):
        coterie(f"data import guarded_shop before.data --replace --data {data}")
        coterie(f"data compare guarded_shop before.data --data {data}")
        coterie(f"security audit verify guarded_shop --data {data}")
        assert [
            each["target"].split()[-1] for each in coterie(f"security audit guarded_shop --data {data}")
        ] == commands


def test_commands_are_recorded_first_even_from_a_program_without_rules(
    coterie: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: Any) -> None:
        raise Unavailable("the log cannot be written")

    Path("bare_shop.py").write_text("from coterie import App\napp = App('shop')\napp.map('stock', int)")
    coterie("security api-keys create guarded_shop billing --role clerc", 2)
    key = coterie("security api-keys create guarded_shop billing --role clerk")["key"]
    with monkeypatch.context() as broken:
        broken.setattr(AuditLog, "write", refuse)
        coterie(f"security api-keys revoke guarded_shop {key}", 1)
    assert [each["name"] for each in coterie("security api-keys guarded_shop")] == ["billing"]
    coterie(f"security api-keys revoke guarded_shop {key}")
    assert coterie("security api-keys guarded_shop") == []
    coterie("maps put bare_shop.py stock tea 7")
    assert "/login#cl_" in coterie("security login guarded_shop ada --url https://shop.example")["link"]
    assert [
        (each["target"], each["detail"]) for each in coterie("security audit guarded_shop --who operator:")
    ] == [
        ("coterie security api-keys create", "name=billing roles=clerk"),
        ("coterie security api-keys revoke", f"id={key[3:19]}"),
        ("coterie maps put", "name=stock key=tea"),
        ("coterie security login", "name=ada"),
    ]
    checkpoint = coterie("security audit verify guarded_shop")["checkpoint"]
    coterie(f"security audit verify guarded_shop --checkpoint {checkpoint}")
    coterie(f"security audit verify guarded_shop --checkpoint 2:{'0' * 64}", 1)
