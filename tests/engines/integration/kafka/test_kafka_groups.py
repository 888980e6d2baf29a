"""A subscription is Kafka's consumer group, and a replay leaves the owner's topic alone."""

import asyncio
from collections.abc import Sequence
from dataclasses import make_dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Union
from unittest.mock import patch

import msgspec
import pytest
from commands import Ran, coterie
from confluent_kafka import TopicPartition
from engines.integration.kafka.owner import Owner, collect, until
from lab import servers as lab
from virtual import FaultyCluster, entries, increment
from virtual import until as until_true

from coterie import App, Retry, Transaction
from coterie._core.node import connect, hangs
from coterie.engines.api import Commit, Put
from coterie.errors import InvalidConfiguration, Unavailable
from coterie.events import CloudEvents, Event, Topic, View
from coterie.events.ops.admin import dead_letters, replay_dead_letters
from coterie.testing import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.servers("kafka"), pytest.mark.asyncio(loop_scope="module")]

ONCE = Retry(attempts=1)


class Billing:
    """An app that notes each number in a transaction. Its data outlasts its nodes."""

    def __init__(self, owner: Owner, folder: Path, **options: Any) -> None:
        self.app = App("billing")
        self.engine = f"sqlite:///{folder}/engine.db"
        self.numbers = Topic(self.app, "numbers", int, at=owner.url)
        self.blocked: set[int] = set()
        self._notes = self.app.map("notes", list[int])
        self._unit = f"{owner.group}/numbers"
        self.numbers.subscribe(group=owner.group, **options)(self._note)

    async def _note(self, number: int, txn: Transaction) -> None:
        if number in self.blocked:
            raise Unavailable("not yet")
        txn.put(self._notes, "all", [*await txn.get(self._notes, "all", []), number])

    def running(self) -> Cluster:
        return Cluster(self.app, nodes=1, lease_s=60, engine=self.engine, brokers=True)

    async def notes_until(self, last: int) -> list[int]:
        """Wait until `last` is handled, and then return and forget the notes."""
        while last not in (notes := await self._notes.get("all", [])):
            await asyncio.sleep(0.02)
        await self._notes.delete("all")
        return notes

    async def run_until(self, last: int) -> list[int]:
        async with self.running() as nodes:
            notes = await self.notes_until(last)
            await nodes.stop(0)
        return notes

    async def command(self, *words: str) -> Ran:
        with patch("coterie._ops.cli.extensions.load_app", lambda _: self.app):
            return await asyncio.to_thread(coterie, *words, "--engine", self.engine, "--json")

    async def write_cursor_of_0_3(self, offset: int, *, native: bool) -> None:
        cursor = [offset, [], 0, {}, None, 0, [0, 0], [], 0, True, [[offset - 1, 1.5, 7]]]
        puts = [Put(f"billing/topic/cursor/{self._unit}/0000", msgspec.msgpack.encode(cursor))]
        if not native:
            puts.append(Put(f"billing/topic/group/plan/{self._unit}", msgspec.msgpack.encode(["node"])))
        async with connect(self.app, engine=self.engine) as connection:
            await connection.runtime.ports.store.commit(Commit(tuple(puts)))

    async def mark_as_adopted(self) -> None:
        """Write what a node of 0.4 does. The plan may stay, because nodes of 0.3 write it again."""
        async with connect(self.app, engine=self.engine) as connection:
            mark = Put(f"billing/topic/adopted/{self._unit}", b"")
            await connection.runtime.ports.store.commit(Commit((mark,)))


async def with_numbers(cluster: lab.Cluster, count: int) -> Owner:
    owner = await Owner(cluster).create(1)
    await owner.send(*range(count))
    return owner


async def test_kafkas_tools_show_and_reset_the_offset(
    cluster: lab.Cluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    owner = await with_numbers(cluster, 10)
    billing = Billing(owner, tmp_path, start="latest")
    await owner.reset(7)
    shown = await billing.command("topics", "billing", "--interval", "0")
    assert shown.json["topics"][0]["groups"][0]["lag"] == 3
    assert await billing.run_until(9) == [7, 8, 9]
    assert await owner.offset() == 10
    await owner.reset(8)
    assert await billing.run_until(9) == [8, 9]
    assert "offset in partition 0 from 10 to 8" in caplog.text
    await owner.send(10, 11, 12)
    await owner.reset(12)
    assert await billing.run_until(12) == [12]


async def test_skipped_events_arrive_without_moving_the_offset_back(
    cluster: lab.Cluster, tmp_path: Path
) -> None:
    owner = await Owner(cluster).create(1)
    names = ["shipped" if number % 500 == 1 else "other" for number in range(1500)] + ["placed"]
    await owner.send(*({"specversion": "1.0", "type": name, "data": {}} for name in names))
    offsets: dict[int, int] = {}

    async def note(event: Event[Any]) -> None:
        await asyncio.sleep(1.5 if event.offset == 1 else 0)  # Meanwhile, the node commits its offset.
        offsets[event.offset] = await owner.offset()

    for listed, count in ((["placed"], 1), (["placed", "shipped"], 4)):
        app = App("billing")
        types = {name: make_dataclass(name.title(), []) for name in listed}
        format_ = CloudEvents("/shop", types)
        orders = Topic(app, "orders", Union[*types.values()], at=owner.url, format=format_)
        orders.subscribe_events(group=owner.group)(note)
        async with Cluster(
            app, nodes=1, lease_s=60, engine=f"sqlite:///{tmp_path}/e.db", brokers=True
        ) as nodes:
            await until(lambda count=count: len(offsets) >= count)
            await nodes.stop(0)
    del offsets[1500]
    assert offsets == {1: 1501, 501: 1501, 1001: 1501}


async def test_a_foreign_offset_applies_once_although_the_node_dies(
    cluster: lab.Cluster, tmp_path: Path
) -> None:
    owner = await with_numbers(cluster, 5)
    billing = Billing(owner, tmp_path)
    await owner.reset(2)
    with patch("coterie.events.external.consumer_groups._COMMIT_S", 600):
        async with billing.running() as nodes:
            assert await billing.notes_until(4) == [2, 3, 4]
            await nodes.run_until_idle()
            await nodes.kill(0)
    assert await owner.offset() == 2
    await owner.send(5)
    assert await billing.run_until(5) == [5]


async def test_the_offset_stays_at_the_oldest_unfinished_event(cluster: lab.Cluster, tmp_path: Path) -> None:
    owner = await with_numbers(cluster, 5)
    billing = Billing(owner, tmp_path, ordered=False, concurrency=2)
    billing.blocked.add(1)
    await billing.run_until(4)
    assert await owner.offset() == 1
    await owner.reset(2)  # An operator skips it.
    await owner.send(5)
    billing.blocked.clear()
    assert await billing.run_until(5) == [5]


async def test_kafka_answers_where_a_time_lies(cluster: lab.Cluster, tmp_path: Path) -> None:
    owner = await Owner(cluster).create(1)
    start = datetime.now(UTC) - timedelta(hours=1)
    start_ms = int(start.timestamp() * 1000)
    for number, seconds in enumerate([-9, 1, -9, -9, -9, -9, 2]):
        await owner.write({"key": "key", "value": str(number), "timestamp": start_ms + 1000 * seconds})
    assert await Billing(owner, tmp_path, start=start).run_until(6) == [1, 2, 3, 4, 5, 6]


async def test_a_recreated_or_moved_topic_is_read_anew(cluster: lab.Cluster, tmp_path: Path) -> None:
    owner = await with_numbers(cluster, 3)
    billing = Billing(owner, tmp_path)
    async with billing.running():
        await billing.notes_until(2)
        await owner.until_offset(3)
        await owner.recreate()
        await owner.send(*range(10, 15))
        assert await billing.notes_until(14) == [10, 11, 12, 13, 14]
    mirror = await with_numbers(cluster, 9)
    mirror.group = owner.group
    assert await Billing(mirror, tmp_path).run_until(8) == list(range(9))


async def test_topics_replay_rewinds_the_group_or_says_why_not(cluster: lab.Cluster, tmp_path: Path) -> None:
    owner = await with_numbers(cluster, 5)
    billing = Billing(owner, tmp_path)
    replay = "topics", "replay", "billing", "numbers", "--group", owner.group, "--from", "3", "--yes"
    theirs: list[int] = []
    async with owner.member({"group.id": owner.group}, theirs):
        await until(lambda: 4 in theirs)
        assert "another client" in (await billing.command(*replay)).json["error"]["message"]
    assert (await billing.command(*replay)).returncode == 0
    async with billing.running():
        assert await billing.notes_until(4) == [3, 4]
        assert (await billing.command(*replay)).returncode == 0
        assert await billing.notes_until(4) == [3, 4]


async def test_a_cursor_that_0_4_has_not_rewritten_wins(cluster: lab.Cluster, tmp_path: Path) -> None:
    owner = await with_numbers(cluster, 5)
    billing = Billing(owner, tmp_path)
    await billing.write_cursor_of_0_3(3, native=True)
    await owner.reset(1)
    assert await billing.run_until(4) == [3, 4]
    await owner.send(5)
    assert await billing.run_until(5) == [5]


async def test_a_private_group_of_0_3_continues_as_kafkas_group(cluster: lab.Cluster, tmp_path: Path) -> None:
    owner = await with_numbers(cluster, 5)
    billing = Billing(owner, tmp_path)
    await billing.write_cursor_of_0_3(3, native=False)
    assert await billing.run_until(4) == [3, 4]
    await owner.send(5)
    assert await billing.run_until(5) == [5]


async def test_a_private_group_of_0_3_joins_an_existing_group_only_if_0_4_has_adopted_it(
    cluster: lab.Cluster, tmp_path: Path
) -> None:
    owner = await with_numbers(cluster, 5)
    billing = Billing(owner, tmp_path)
    await billing.write_cursor_of_0_3(3, native=False)
    await owner.reset(1)
    with pytest.raises(InvalidConfiguration, match=r"already has a group.*start=\{0: 3\}"):
        await billing.run_until(4)
    assert await owner.offset() == 1

    await billing.mark_as_adopted()
    assert await billing.run_until(4) == [3, 4]


async def test_topics_share_one_member_and_a_view_has_none(cluster: lab.Cluster) -> None:
    first = await with_numbers(cluster, 3)
    second = await with_numbers(cluster, 3)
    app = App("site")
    settings = {"client.id": "billing-7", "compression.type": "zstd", "acks": "all"}
    numbers = Topic(app, "first", int, at=first.url, settings=settings)
    collect(numbers, first.group)
    collect(Topic(app, "second", int, at=second.url, settings=settings), first.group)
    sums = app.map("sums", int)
    View(app, numbers, into=sums, fold=lambda total, number: total + number, initial=0)
    async with Cluster(app, nodes=1, lease_s=60, brokers=True) as nodes:
        await numbers.publish(10, key="key")
        await nodes.run_until_idle(300)
        assert await sums.get("key") == 13
        group = await asyncio.wrap_future(first.admin.describe_consumer_groups([first.group])[first.group])
        groups = await asyncio.wrap_future(first.admin.list_consumer_groups())
    assert [member.client_id for member in group.members] == ["billing-7"]
    assert not [each for each in groups.valid if "sums" in each.group_id]


async def test_a_node_that_cannot_work_leaves_the_group_until_it_can(
    cluster: lab.Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = await with_numbers(cluster, 1)
    billing = Billing(owner, tmp_path)

    async def has_no_members() -> bool:
        described = owner.admin.describe_consumer_groups([owner.group])[owner.group]
        return not (await asyncio.wrap_future(described)).members

    async with billing.running():
        assert await billing.notes_until(0) == [0]
        with monkeypatch.context() as patched:
            patched.setattr(hangs, "_has_spare_descriptors", lambda: False)
            await until_true(has_no_members, 30)
            await owner.send(1)
        assert await billing.notes_until(1) == [1]


async def replay_all(nodes: Cluster, expected: int) -> None:
    runtime = nodes.nodes[0].runtime
    while len((await dead_letters(runtime, "numbers", limit=1000)).dead_letters) < expected:
        await asyncio.sleep(0.05)
    assert await replay_dead_letters(runtime, "numbers", all_=True) == expected


@pytest.mark.parametrize("batches", [False, True])
async def test_a_replay_reaches_only_its_group_and_repeats_no_effect(
    cluster: lab.Cluster, batches: bool
) -> None:
    owner = await with_numbers(cluster, 3)
    app = App("site")
    numbers = Topic(app, "numbers", int, at=owner.url)
    counts = app.map("counts", int)
    others = collect(numbers, f"{owner.group}.others")
    broken = {1}
    done: dict[int, Event[int]] = {}

    async def one(event: Event[int]) -> None:
        await increment(counts, str(event.value))
        assert event.value not in broken
        done[event.value] = event

    async def many(events: Sequence[Event[int]]) -> None:
        for event in events:
            await one(event)

    if batches:
        numbers.subscribe_many_events(group=owner.group, retry=ONCE, most=3, within_s=60)(many)
    else:
        numbers.subscribe_events(group=owner.group, retry=ONCE)(one)
    letters = 3 if batches else 1
    async with Cluster(app, nodes=1, lease_s=60, brokers=True) as nodes:
        await nodes.run_until_idle(300)
        [deleting] = owner.admin.delete_records([TopicPartition(owner.name, 0, 3)]).values()
        await asyncio.wrap_future(deleting)
        await replay_all(nodes, letters)  # It fails again.
        await nodes.run_until_idle(300)
        broken.clear()
        await replay_all(nodes, 1)
        await nodes.run_until_idle(300)
        assert [each.value async for each in counts.scan()] == [1, 1, 1]
        await owner.until_offset(3)
        store = nodes.nodes[0].runtime.ports.store
        await nodes.stop(0)
        assert not [each for each in await entries(store, app) if "/done/" in each.key]
    assert [done[number] for number in range(3)] == others


async def test_a_view_counts_hundreds_of_replayed_events_once(cluster: lab.Cluster) -> None:
    owner = await with_numbers(cluster, 250)
    app = App("site")
    counts = app.map("counts", int)
    divisor = 0
    numbers = Topic(app, "numbers", int, at=owner.url)
    View(app, numbers, into=counts, fold=lambda count, _: count + 1 // divisor, initial=0)
    async with Cluster(app, nodes=1, lease_s=60, brokers=True) as nodes:
        await nodes.run_until_idle(300)
        divisor = 1
        await replay_all(nodes, 250)
        await nodes.run_until_idle(300)
        assert await counts.get("key") == 250


@pytest.mark.parametrize("write", ["/tries", "/counts/", "/topic/replay/"])
async def test_a_replay_has_its_effect_once_if_its_node_dies(cluster: lab.Cluster, write: str) -> None:
    owner = await with_numbers(cluster, 1)
    app = App("site")
    counts = app.map("counts", int)
    nodes = FaultyCluster(app, lease_s=5, brokers=True)
    attempts = 0

    @Topic(app, "numbers", int, at=owner.url).subscribe(group=owner.group, retry=ONCE)
    async def count(_: int, txn: Transaction) -> None:
        nonlocal attempts
        attempts += 1
        assert attempts > 1
        txn.put(counts, "all", await txn.get(counts, "all", 0) + 1)

    async with nodes:
        await nodes.run_until_idle(300)
        await replay_all(nodes, 1)
        nodes.once(write, ("killed", 0))
        await until_true(lambda: len(nodes.started) == 2)
        await nodes.run_until_idle(300)
        assert await counts.get("all") == 1


async def test_a_node_starts_and_fills_its_outbox_while_kafka_is_down(
    cluster: lab.Cluster, tmp_path: Path
) -> None:
    owner = await with_numbers(cluster, 1)
    billing = Billing(owner, tmp_path)

    @billing.app.task
    async def announce() -> None:
        await billing.numbers.publish(1)

    await billing.run_until(0)
    await cluster.kill(0)
    async with billing.running():
        try:
            await announce.run()
            assert "The topic numbers is unusable" in (await billing.command("doctor", "billing")).stdout
        finally:
            await cluster.restart(0)
        assert await billing.notes_until(1) == [1]
