"""What a token gets from a replica that is behind, and how it recovers from changes that are lost."""

import asyncio
import base64
import itertools
import math
import re
from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import Any

import msgspec
import pytest
from causal_sample import app, at, caller, notes, protects, replies, write
from virtual import virtual

from coterie import App, Node, deadline, step
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.engines.memory.log import MemoryLog
from coterie.errors import InvalidArgument, InvalidConfiguration, NotHereYet, Outcome, Unavailable
from coterie.replicated import CausalMap, PNCounter, Register, ReplicationBlock
from coterie.replicated.crdt import Delta
from coterie.replicated.merged.access import frontier
from coterie.replicated.merged.spec import CAUSAL
from coterie.replicated.merged.state.changes import ReplicaChange
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

LONG_S = 300
Wait = Callable[[float], None]


async def written_on(node: Node, key: str = "key") -> str:
    async with at(node):
        return await write(key)


def forged(*writers: int) -> str:
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(dict.fromkeys(writers, 2**60))).decode()


async def get(key: str, after: str = "") -> str:
    return (await notes.get(key, after=after)).token


async def put(key: str, after: str = "") -> str:
    return await notes.put(key, "written", after=after)


async def scan(key: str, after: str = "") -> str:
    return [item.token async for item in notes.scan(key, after=after)][-1]


async def watch(key: str, after: str = "") -> str:
    async with aclosing(notes.watch(key, after=after)) as changes:
        return (await anext(changes)).token


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize("operation", [get, write, put, notes.delete, replies.get, scan, watch])
async def test_a_replica_that_is_behind_refuses_until_it_has_caught_up(
    split: Cluster, wait_for: Wait, operation: Any, remote: bool
) -> None:
    token = await written_on(split.nodes[0])
    split.network.cut("caller", "notes-1")
    async with caller(split) if remote else at(split.nodes[1]):
        wait_for(0.01)
        with pytest.raises(NotHereYet, match="notes-2 has not yet received") as caught:
            await operation("key", after=token)
        assert caught.value.outcome is Outcome.NOT_APPLIED
        wait_for(LONG_S)
        waiting = asyncio.ensure_future(operation("key", after=token))
        await asyncio.sleep(0)
        split.network.heal("notes-1", "notes-2")
        await waiting


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize("operation", [get, scan, watch, write, put])
async def test_every_operation_returns_a_token_for_what_it_has_seen(
    split: Cluster, operation: Any, remote: bool
) -> None:
    await written_on(split.nodes[0])
    split.network.cut("caller", "notes-2")
    async with caller(split) if remote else at(split.nodes[0]):
        token = await operation("key")
    assert re.fullmatch(r"[\w-]{1,80}", token, re.ASCII)
    assert await protects(split, token)
    assert not await protects(split, "")


@pytest.mark.parametrize("remote", [False, True])
async def test_a_stale_read_forgets_nothing(split: Cluster, remote: bool) -> None:
    token = await written_on(split.nodes[0])
    split.network.cut("caller", "notes-1")
    async with caller(split) if remote else at(split.nodes[1]):
        note, token = await notes.get("key", after=token, stale=True)
        assert note.value is None
        (item,) = [each async for each in notes.scan(after=token, stale=True)]
        assert item.key == "hello"
        with pytest.raises(NotHereYet):
            await write("other", item.token)
    assert await protects(split, item.token)


async def test_several_tokens_are_merged(split: Cluster) -> None:
    old, new = await get("hello"), await written_on(split.nodes[0])
    assert await protects(split, [old, "", new])
    assert await protects(split, [new, old])
    assert not await protects(split, [old])
    both = new, await written_on(split.nodes[1], "other")
    for node in split.nodes:
        with split.on(node), pytest.raises(NotHereYet):
            await notes.get("key", after=iter(both))


@pytest.mark.parametrize("node", [0, 1])
async def test_a_caller_finds_the_replica_that_is_ahead(split: Cluster, node: int) -> None:
    token = await written_on(split.nodes[node])
    async with caller(split):
        assert (await notes.get("key", after=token)).value.value == "written"


async def test_the_deadline_ends_the_wait(split: Cluster, wait_for: Wait) -> None:
    token = await written_on(split.nodes[0])
    wait_for(1e9)
    with split.on(split.nodes[1]), deadline(0.01), pytest.raises(NotHereYet):
        await get("key", token)


async def test_a_replayed_step_gets_the_tokens_and_values_of_its_first_attempt() -> None:
    program, attempts = App("replays"), list[list[object]]()
    counts, tokens = CausalMap(program, "counts", PNCounter), program.map("tokens", list[str])

    async def count() -> None:
        put = await counts.put("put", 1)
        updated = await counts.update("updated", PNCounter.add, after=put)
        repeated = await counts.update("repeated", PNCounter.add, after=updated.token, once=False)
        read = await counts.get("updated", after=repeated.token)
        scanned = [each.token async for each in counts.scan(after=read.token)]
        deleted = await counts.delete("put", after=scanned)
        found = [put, updated.token, repeated.token, read.token, *scanned, deleted]
        await tokens.put("all", found)  # With other tokens, a replay would diverge here.
        attempts.append([*found, updated.value.value, repeated.value.value, read.value.value])
        if len(attempts) == 1:
            raise Unavailable("try again", outcome=Outcome.NOT_APPLIED)

    @program.workflow
    async def flow() -> None:
        await step(count, key="only")

    async with Cluster(program, nodes=2):
        await flow()
    assert attempts[0] == attempts[1]
    assert all(attempts[0])


@virtual
async def test_a_waiting_reader_does_not_wait_for_the_next_poll_of_the_log(
    wait_for: Wait, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def poll_rarely(*_arguments: object) -> None:
        await asyncio.sleep(LONG_S)

    monkeypatch.setattr(MemoryLog, "wait", poll_rarely)
    wait_for(1)
    async with Cluster(app, nodes=2, lease_s=600) as cluster:
        cluster.network.cut("notes-1", "notes-2")
        token = await written_on(cluster.nodes[0])
        async with at(cluster.nodes[1]):
            assert (await notes.get("key", after=token)).value.value == "written"


async def test_an_orphaned_token_recovers_after_a_while(
    split: Cluster, wait_for: Wait, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = await written_on(split.nodes[0])
    await split.kill(0)
    split.network.heal("notes-2", "log")
    async with at(split.nodes[0]):
        wait_for(0.4)
        with pytest.raises(NotHereYet):
            await get("key", token)
        monkeypatch.setattr(frontier, "LOST_AFTER_S", 0)
        wait_for(LONG_S)
        seen = await notes.get("key", after=token)
    assert seen.value.value is None
    assert seen.token != token
    assert split.nodes[0].runtime.block(ReplicationBlock).messenger.counters.lost_dependencies


async def test_the_writes_of_a_node_that_is_down_for_a_moment_are_not_declared_lost(
    split: Cluster, wait_for: Wait
) -> None:
    token = await written_on(split.nodes[1])
    writer = await split.kill(1)
    split.network.heal("notes-1", "log")
    wait_for(0.5)
    with split.on(split.nodes[0]), pytest.raises(NotHereYet):
        await get("key", token)
    split.network.heal("notes-2", "log")
    await split.restart(writer)
    wait_for(LONG_S)
    async with at(split.nodes[0]):
        assert (await notes.get("key", after=token)).value.value == "written"


async def test_a_node_without_the_engine_declares_nothing_lost(
    split: Cluster, wait_for: Wait, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(frontier, "LOST_AFTER_S", 0)
    token = await written_on(split.nodes[0])
    wait_for(0.5)
    with split.on(split.nodes[1]), pytest.raises(NotHereYet):
        await get("key", token)


async def test_a_forged_token_holds_up_only_itself_and_is_replaced(
    wait_for: Wait, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(app, nodes=1):
        with pytest.raises(NotHereYet):
            await get("key", forged(*range(1, 200)))
        wait_for(LONG_S)
        waiting = asyncio.create_task(notes.update("key", lambda _: None, after=forged(*range(1, 200))))
        honest = await notes.put("key", "written", durable=True)
        assert not waiting.done()
        monkeypatch.setattr(frontier, "LOST_AFTER_S", 0)
        note, token = await waiting
        assert (note.value, token) == ("written", honest)


@pytest.mark.parametrize("read", [get, watch])
async def test_a_token_stays_short_after_hundreds_of_writers(
    split: Cluster, wait_for: Wait, read: Any
) -> None:
    split.network.heal("notes-1", "notes-2")  # Without the Log, the changes of all writers stay in the tails.
    replica = split.nodes[0].runtime.block(ReplicationBlock).followers[CAUSAL].replica
    wait_for(LONG_S)
    for first in (1000, 2000):  # More writers arrive right after the first compaction.
        dots = [(2**61 + first + n, 1) for n in range(400)]
        changes = [ReplicaChange("notes/", dot, Delta(dot, ()).encode()) for dot in dots]
        assert await replica.adopt(replica.logged.generation, changes)
        token = await written_on(split.nodes[0])
        assert len(token) < 80
        async with at(split.nodes[1]):  # This node only reads.
            assert len(await read("key", token)) < 80


async def test_forged_tokens_cannot_keep_an_operation_waiting_for_lost_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def forge() -> None:
        for writer in itertools.count(100):
            with suppress(NotHereYet):
                await replies.get("key", after=forged(writer))
            await asyncio.sleep(0)

    monkeypatch.setattr(frontier, "_MAX_MISSING", 1)
    monkeypatch.setattr(frontier, "LOST_AFTER_S", 0.2)
    monkeypatch.setattr(notes, "wait_s", LONG_S)
    async with Cluster(app, nodes=1):
        forging = asyncio.create_task(forge())
        await get("key", forged(7))
        assert not forging.done()
        await cancel_and_wait([forging])


async def test_a_guessed_token_cannot_use_up_the_wait_for_a_write(
    split: Cluster, wait_for: Wait, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = await written_on(split.nodes[0])
    dots = msgspec.msgpack.decode(base64.urlsafe_b64decode(token + "=="))
    guessable = {writer: number for writer, number in dots.items() if writer > 0}
    guess = base64.urlsafe_b64encode(msgspec.msgpack.encode(guessable)).decode()
    split.network.heal("notes-2", "log")
    monkeypatch.setattr(frontier, "LOST_AFTER_S", 0.5)
    async with at(split.nodes[1]):
        wait_for(LONG_S)
        await get("key", guess)
        wait_for(0)
        with pytest.raises(NotHereYet):
            await get("key", token)


async def test_a_malformed_token_is_refused() -> None:
    async with Cluster(app, nodes=1):
        for token in ("?", b"", None, "é.\ud800", "AAAA", "gQEA", "g" * 5000, [""] * 3 + [1]):
            for operation in (get, write, put, notes.delete, scan, watch):
                with pytest.raises(InvalidArgument, match="is not a token"):
                    await operation("key", after=token)


@pytest.mark.parametrize("wait_s", [-1, math.inf, "1"])
def test_a_bad_wait_is_refused(wait_s: Any) -> None:
    with pytest.raises(InvalidConfiguration, match="wait_s"):
        CausalMap(App("bad"), "notes", Register[str], wait_s=wait_s)
