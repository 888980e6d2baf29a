"""Bad input: restored, copied, full and damaged disks, malformed messages, and a power cut at every step."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from replica_site import Site, add, carts, simulated, until
from safeguards import fails_without

from coterie import AlreadyExists, App, CoterieError, EncryptionKeys, Outcome, Register, Unavailable
from coterie.errors import CorruptData, ProtocolError
from coterie.ports.system import SystemEntropy
from coterie.security.rekey import rekey
from coterie.state.crdt import EMPTY, VersionVector, delete
from coterie.state.merged import log as log_module
from coterie.state.merged.log import Change, Mutator
from coterie.state.merged.storage import Storage
from coterie.state.merged.sync import Push, Reply, Request
from coterie.state.merged.table import Table, encode_rows
from coterie.state.merged.transfer import Piece


def adding(element: str) -> Mutator:
    return lambda entries, dot: carts.kind.update(entries, lambda cart: cart.add(element), dot, 0)


@simulated
async def test_a_restored_backup_is_just_a_replica_that_is_behind(site: Site) -> None:
    await site.start("ab")
    await site.on("a", add("deleted", "x", write=2))
    backup = site.files("a")
    await site.on("a", carts.delete("deleted"))
    await site.on("a", add("ann", "apple", write=2))
    site.world.partition("a")
    site.restore("a", backup)
    await site.start("a")
    await site.on("a", add("ann", "pear"))
    site.world.heal()
    await site.agree("ab", {"ann": {"apple", "pear"}})


@simulated
async def test_a_clone_with_the_same_name_is_stopped_and_loses_nothing(site: Site) -> None:
    await site.start("ab")
    site.restore("c", site.files("a"))
    with pytest.raises(AlreadyExists, match="runs already"):
        await site.start("c", name="a")
    site.world.partition("c")
    await site.start("c", name="a")  # Alone, it cannot know.
    await site.on("c", add("ann", "pear"))
    await site.on("a", add("ann", "apple"))
    site.world.heal()
    await until(lambda: "runs already" in str(site.nodes["c"].ready()))
    await site.start("c")
    await site.agree("abc", {"ann": {"apple", "pear"}})


@simulated
async def test_a_node_finds_its_writes_without_a_name_and_under_a_new_one(site: Site) -> None:
    await site.start("a", name="")
    await site.on("a", add("ann", "apple"))
    await site.start("a", name="")
    assert await site.contents("a") == {"ann": {"apple"}}
    assert len(await site.on("a", site.block("a").replicas())) == 1
    await site.start("a", name="renamed")
    await site.agree("a", {"ann": {"apple"}})


@simulated
async def test_a_full_disk_refuses_writes_serves_reads_and_recovers(site: Site) -> None:
    await site.start("ab")
    await site.on("a", add("ann", "apple"))
    disk = site.world.host("a").disk
    disk.capacity = disk.used + 10
    with pytest.raises(Unavailable, match="No space left") as refused:
        await site.on("a", add("ann", "refused"))
    assert refused.value.outcome is Outcome.NOT_APPLIED
    with pytest.raises(Unavailable, match="1 of the 2"):
        await site.on("b", add("ann", "pear", write=2))
    assert await site.contents("a") == {"ann": {"apple"}}
    disk.capacity = None
    await site.on("a", add("ann", "fig"))
    await site.agree("ab", {"ann": {"apple", "pear", "fig"}})


@simulated
async def test_files_that_are_deleted_under_a_running_node_are_written_again(site: Site) -> None:
    await site.start("a")
    await site.on("a", add("ann", "apple"))
    site.world.host("a").disk.files.clear()
    await asyncio.sleep(2)
    await site.start("a")
    assert await site.contents("a") == {"ann": {"apple"}}


@simulated
async def test_a_damaged_replica_does_not_start_and_is_rebuilt(site: Site) -> None:
    await site.start("ab")
    await site.on("a", add("ann", "apple"))
    await site.on("a", site.storage("a").checkpoint())
    await site.on("a", add("ann", "pear"))
    await site.stop("a")
    files, folder = site.files("a"), site.storage("a").directory
    checkpoint, journal = f"{folder}/1.checkpoint", f"{folder}/1.journal"
    for damaged in (
        files | {journal: files[journal].replace(b"pear", b"bear")},
        files | {journal: b"garbage" * 9},
        files | {checkpoint: files[checkpoint][:-13]},
        {journal: files[journal]},
        {checkpoint: files[checkpoint]},
    ):
        site.restore("a", damaged)
        with pytest.raises(CorruptData, match="move the directory away"):
            await site.start("a")
    site.restore("a", {})
    await site.start("a")
    assert await site.contents("a") == {"ann": {"apple", "pear"}}


@simulated
async def test_files_are_encrypted_and_follow_a_new_key(site: Site) -> None:
    async def start(*keys: str, host: str = "a") -> Any:
        program, encrypt = App("shop"), EncryptionKeys(*keys) if keys else None
        cards = program.map("cards", Register[str], consistency="eventual", encrypt=encrypt)
        await site.start(host, program)
        return cards

    old, new = "o" * 32, "n" * 32
    await site.on("a", (await start(old)).put("secret key", "secret value"))
    assert b"secret" not in b"".join(site.files("a").values())
    await start(new, old, host="b")
    (finding,) = await site.on("b", rekey(site.nodes["b"].runtime))
    assert finding.place == "replica of cards on a"
    site.world.kill("b")
    with pytest.raises(Unavailable, match="b did not say"):
        await site.on("a", rekey(site.nodes["a"].runtime))
    for keys in ([], [new]):
        with pytest.raises(CorruptData, match="is encrypted"):
            await start(*keys)
    await start(new, old)
    assert await site.contents("a", await start(new)) == {"secret key": "secret value"}


@simulated
async def test_malformed_messages_change_nothing(site: Site) -> None:
    await site.start("ab")
    await site.on("a", add("ann", "apple", write=2))
    log, sender = site.storage("b").log("carts"), site.block("a")
    delta, entries = adding("forged")(EMPTY, (7, 1))
    assert delta is not None

    async def send(question: str, body: object, tp: Any = object) -> Any:
        return await site.on("a", sender.messenger.ask(sender.roster.records["b"], question, body, tp))

    async def push(number: int, encoded: bytes, epoch: int = log.writer) -> Any:
        pushed = Push(epoch, 0, [Change("carts/ann", 7, number, encoded, 0)])
        return (await send("sync", Request("a", {"carts": pushed}), Reply)).logs["carts"].refusal

    for question in ("sync", "state", "roster", "read", "borrow", "commit", "page"):
        with pytest.raises(ProtocolError):
            await send(question, [{"x": None}])
    assert "not readable" in await push(1, b"\xc1")
    assert "depends on" in await push(2, delta.encode())
    await push(1, delta.encode(), epoch=1)
    for chunk in (b"\xc1", *encode_rows([("carts/ann", entries)])):
        assert await send("state", Piece("carts", 1, 0, seen={**log.seen, 8: 1}))
        with pytest.raises(CorruptData):
            await send("state", Piece("carts", 1, 1, chunk, ends_chunk=True))
        assert not await send("state", Piece("carts", 1, 2))
    await site.agree("ab", {"ann": {"apple"}})


async def opened() -> Storage:
    storage = Storage(Path("/data/replica"), {"carts": None}, entropy=SystemEntropy(), now=float)
    await storage.open()
    return storage


def foreign_state() -> tuple[Table, VersionVector]:
    table = Table()
    for number, key in enumerate("abc", 1):
        table.set(key, adding("joined")(EMPTY, (7, number))[1])
    return table, VersionVector({7: 3})


async def write_join_and_checkpoint(acknowledged: list[str]) -> None:
    async def write(*elements: str) -> None:
        for element in elements:
            await log.write("a", adding(element))
            acknowledged.append(element)

    with suppress(CoterieError):
        storage = await opened()
        log = storage.log("carts")
        await asyncio.gather(write("1", "2", "3"), log.join(*foreign_state()))
        acknowledged.append("joined")
        await asyncio.gather(write("4", "5"), storage.checkpoint())
        await log.write("c", delete)
        await storage.checkpoint()
        await write("last")


async def recover(found: dict[str, set[str]]) -> None:
    storage = await opened()
    await storage.log("carts").write("a", adding("after"))
    await storage.close()
    log = (await opened()).log("carts")
    found.update({key: set(carts.kind.view(log.get(key))) for key in "ab"}, seen=set(map(str, log.seen)))


def fail_from(disk: Any, step: int, patch: pytest.MonkeyPatch) -> None:
    steps = itertools.count()

    def guarded(operation: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            if next(steps) >= step:
                raise OSError("no power")
            return operation(*arguments)

        return call

    for name in ("write", "sync", "truncate", "_change"):
        patch.setattr(disk, name, guarded(getattr(disk, name)))


@simulated
async def test_a_power_cut_at_any_step_loses_nothing_acknowledged(site: Site) -> None:
    world = site.world
    for step in range(200):
        host, acknowledged, found = f"host-{step}", list[str](), dict[str, set[str]]()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(log_module, "_SLICE", 1)
            fail_from(world.add_host(host).disk, step, patch)
            await world.start(host, write_join_and_checkpoint, acknowledged)
            await asyncio.sleep(0.1)
        world.crash(host)
        await world.start(host, recover, found)
        await asyncio.sleep(0.1)
        assert found["a"] >= {*acknowledged, "after"}
        assert ("joined" in found["a"]) == ("joined" in found["b"]) == ("7" in found["seen"])
        if "last" in acknowledged:
            break
    assert 30 < step < 199


POWER_CUTS = test_a_power_cut_at_any_step_loses_nothing_acknowledged
MUTANTS = {
    "replicas sync their disk": POWER_CUTS,
    "a join keeps the writes made meanwhile": POWER_CUTS,
    "replicas check their files": test_a_damaged_replica_does_not_start_and_is_rebuilt,
    "replicas roll failed writes back": test_a_full_disk_refuses_writes_serves_reads_and_recovers,
    "a new writer at each start": test_a_restored_backup_is_just_a_replica_that_is_behind,
    "pushes name their epoch": test_malformed_messages_change_nothing,
}


@pytest.mark.parametrize("safeguard", MUTANTS)
def test_a_broken_storage_is_caught(safeguard: str) -> None:
    with fails_without(safeguard):
        MUTANTS[safeguard]()
