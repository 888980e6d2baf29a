"""Bad input: restored, copied, full and damaged disks, malformed messages, and a power cut at every step."""

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from payload_codecs import Encrypting
from replica_site import Site, add, carts, simulated, until

from coterie import App, CoterieError
from coterie._core.codec import PLAIN_PAYLOADS
from coterie._core.ports.log import Record, Stored
from coterie._core.system import SystemEntropy
from coterie.errors import AlreadyExists, CorruptData, Outcome, ProtocolError, Unavailable
from coterie.replicated import EventualMap, Register
from coterie.replicated.crdt import EMPTY, delete
from coterie.replicated.merged.peers.gossip import GossipMessage
from coterie.replicated.merged.peers.messenger import Contact
from coterie.replicated.merged.persistence.compactor import COMPACT_EVERY_S
from coterie.replicated.merged.persistence.storage import Storage
from coterie.replicated.merged.state.changes import Mutator, Overlay, ReplicaChange
from coterie.replicated.merged.state.log_state import Delivered, LogState
from coterie.replicated.merged.state.replica import Replica

pytestmark = pytest.mark.ci


def adding(element: str) -> Mutator:
    return lambda entries, dot: carts._kind.update(entries, lambda cart: cart.add(element), dot, 0)


@simulated
async def test_a_restored_backup_is_just_a_replica_that_is_behind(site: Site) -> None:
    await site.start("ab")
    await site.on("a", add("deleted", "x", durable=True))
    backup = site.files("a")
    await site.on("a", carts.delete("deleted"))
    await site.on("a", add("ann", "apple", durable=True))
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
    with pytest.raises(AlreadyExists, match="is already running"):
        await site.start("c", name="a")
    site.world.partition("c")
    await site.start("c", name="a")  # Alone, it cannot know.
    await site.on("c", add("ann", "pear"))
    await site.on("a", add("ann", "apple"))
    site.world.heal()
    await until(lambda: "is already running" in str(site.nodes["c"].ready()))
    await site.start("c")
    await site.agree("abc", {"ann": {"apple", "pear"}})


@simulated
async def test_a_node_finds_its_writes_without_a_name_and_under_a_new_one(site: Site) -> None:
    await site.start("a", name="")
    site.world.partition("a")
    await site.on("a", add("ann", "apple"))
    await site.start("a", name="")
    assert await site.contents("a") == {"ann": {"apple"}}
    site.world.kill("a")
    site.world.heal()
    await site.start("a", name="renamed")
    await site.start("b")
    await site.agree("ab", {"ann": {"apple"}})


@simulated
async def test_a_full_disk_refuses_writes_serves_reads_and_recovers(site: Site) -> None:
    await site.start("ab")
    await site.on("a", add("ann", "apple"))
    disk = site.world.host("a").disk
    disk.capacity = disk.used + 10
    with pytest.raises(Unavailable, match="No space left") as refused:
        await site.on("a", add("ann", "refused"))
    assert refused.value.outcome is Outcome.NOT_APPLIED
    await site.on("b", add("ann", "pear", durable=True))
    await site.agree("ab", {"ann": {"apple", "pear"}})
    disk.capacity = None
    await site.on("a", add("ann", "fig"))
    await site.agree("ab", {"ann": {"apple", "pear", "fig"}})
    site.world.partition("a")
    await site.start("a")  # The disk has caught up with what it missed.
    assert await site.contents("a") == {"ann": {"apple", "pear", "fig"}}


@simulated
async def test_files_that_are_deleted_under_a_running_node_are_written_again(site: Site) -> None:
    await site.start("a")
    site.world.partition("a")
    await site.on("a", add("ann", "apple"))
    site.world.host("a").disk.files.clear()
    await asyncio.sleep(2)
    site.world.kill("a")
    site.world.heal()
    await site.start("a")
    assert await site.contents("a") == {"ann": {"apple"}}


@simulated
async def test_a_damaged_replica_does_not_start_and_is_rebuilt(site: Site) -> None:
    await site.start("ab")
    await site.on("a", add("ann", "apple"))
    await site.on("a", site.storage("a").save(always=True))
    await site.on("a", add("ann", "pear"))
    await site.stop("a")
    files = site.files("a")
    checkpoint, journal = sorted(path for path in files if path.endswith((".checkpoint", ".journal")))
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
async def test_a_torn_journal_loses_only_the_write_that_was_torn(site: Site) -> None:
    await site.start("a")
    site.world.partition("a")
    await site.on("a", add("ann", "apple"))
    (journal,) = (path for path in site.files("a") if path.endswith(".journal"))
    whole = len(site.files("a")[journal])
    await site.on("a", add("ann", "torn"))
    files = site.files("a")
    for end in (whole + 1, whole + 12, whole + 20, len(files[journal]) - 1):
        for padding in (b"", bytes(100)):
            site.restore("a", files | {journal: files[journal][:end] + padding})
            await site.start("a")
            await site.on("a", add("ann", "pear"))
            await site.start("a")
            assert await site.contents("a") == {"ann": {"apple", "pear"}}
    site.world.heal()
    await site.start("b")
    await site.agree("ab", {"ann": {"apple", "pear"}})


@pytest.mark.nightly
@simulated
async def test_files_and_the_engine_are_encrypted_and_need_their_key(site: Site) -> None:
    async def start(keys: str, host: str = "a") -> Any:
        program = App("shop", payload_codec=Encrypting(keys) if keys else None)
        cards = EventualMap(program, "cards", Register[str])
        await site.start(host, program)
        return cards

    await site.on("a", (await start("o")).put("secret key", "secret value", durable=True))
    await asyncio.sleep(COMPACT_EVERY_S)
    engine = site.engine.memory
    stored = [each.value or b"" for each in engine.store.snapshot("shop/").changes]
    stored += [each.record.value for each in (await engine.log.read("shop._copies.cards", 0, 0)).records]
    assert b"secret" not in b"".join([*site.files("a").values(), *stored])
    for keys in ("", "n"):
        with pytest.raises(CorruptData, match="payload codec"):
            await start(keys)
    for host in "ac":
        assert await site.contents(host, await start("no", host=host)) == {"secret key": "secret value"}


def forgeries() -> list[ReplicaChange]:
    """Return changes that are unreadable, that lack a cause, and that miscount their counters."""
    delta, _ = adding("forged")(EMPTY, (7, 1))
    assert delta is not None
    return [
        ReplicaChange("carts/ann", (7, 1), b"\xc1"),
        ReplicaChange("carts/ann", (7, 2), delta.encode()),
        ReplicaChange("carts/ann", (7, 1), delta.encode(), (5,)),
        ReplicaChange("", (7, 1), b"\xc1"),
    ]


@simulated
async def test_malformed_messages_change_nothing(site: Site) -> None:
    await site.start("ab")
    await site.on("b", add("ann", "apple", durable=True))
    position = site.storage("b").logs["carts"].logged.head.position

    async def send(question: str, body: object) -> object:
        return await site.on(
            "a", site.block("a").messenger.ask(Contact("b", "b:7400"), question, body, object)
        )

    for question in ("gossip", "read", "update", "page", "subscribe", "poll", "type", "report"):
        with pytest.raises(ProtocolError):
            await send(question, [{"x": None}])
    forged = [GossipMessage(position, {}, changes=[each]) for each in forgeries()]
    for news in (
        *forged,
        GossipMessage(position, {}, position, [Stored(position.offset + 1, Record(b"\xc1"), 0)]),
    ):
        await send("gossip", (Contact("a", "a:7400"), {"carts": news}))
    with pytest.raises(CorruptData):
        await send("update", ("carts", "carts/ann", forgeries()[0], False, 0))
    await site.on("b", add("ann", "pear"))
    await site.agree("ab", {"ann": {"apple", "pear"}})


@simulated
async def test_all_nodes_skip_a_malformed_record(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    await site.start("ab")
    follower = site.block("a").followers["carts"]
    records = [Delivered(follower.replica.logged.generation, [each]) for each in forgeries()]

    async def append() -> None:
        for value in (b"", b"\xc1", *map(follower.codec.encode, records)):
            await follower.log.append(follower.topic, 0, [Record(value)])

    await site.on("a", append())
    await site.on("a", add("ann", "apple"))
    await site.start("c")
    await site.agree("abc", {"ann": {"apple"}})
    assert "skipping the unreadable record" in caplog.text


async def opened() -> Storage[Replica]:
    storage = Storage(Path("/data/replica"), ["carts"], PLAIN_PAYLOADS, SystemEntropy(), Replica)
    await storage.open()
    return storage


def state_of_the_engine() -> LogState:
    logged = LogState()
    draft = Overlay(logged)
    for key in "abc":
        draft.write(key, adding("loaded"), 7)
    for change in draft.changes.values():
        logged.apply(change)
    return logged


async def write_load_and_checkpoint(acknowledged: list[str]) -> None:
    async def write(*elements: str) -> None:
        for element in elements:
            await log.write("a", adding(element))
            acknowledged.append(element)

    async def deliver(record: object) -> None:
        pytest.fail("nothing was restored, so no change has to be made again")

    with suppress(CoterieError):
        storage = await opened()
        log = storage.logs["carts"]
        await asyncio.gather(write("1", "2", "3"), log.replace(state_of_the_engine(), deliver))
        acknowledged.append("loaded")  # The writes after it have seen it.
        await asyncio.gather(write("4", "5"), storage.save(always=True))
        await log.write("c", delete)
        await storage.save(always=True)
        await write("last")


async def recover(found: dict[str, set[str]]) -> None:
    storage = await opened()
    await storage.logs["carts"].write("a", adding("after"))
    await storage.close()
    view = (await opened()).logs["carts"].view
    found.update({key: set(carts._kind.view(view.get(key))) for key in "ab"}, seen=set(map(str, view.seen)))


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


@pytest.mark.nightly
@simulated
async def test_a_power_cut_at_any_step_loses_nothing_acknowledged(site: Site) -> None:
    world = site.world
    for step in range(200):
        host, acknowledged, found = f"host-{step}", list[str](), dict[str, set[str]]()
        with pytest.MonkeyPatch.context() as patch:
            fail_from(world.add_host(host).disk, step, patch)
            await world.start(host, write_load_and_checkpoint, acknowledged)
            await asyncio.sleep(0.1)
        world.crash(host)
        await world.start(host, recover, found)
        await asyncio.sleep(0.1)
        assert found["a"] >= {*acknowledged, "after"}
        assert ("loaded" in found["a"]) == ("loaded" in found["b"]) == ("7" in found["seen"])
        if "last" in acknowledged:
            break
    assert 30 < step < 199
