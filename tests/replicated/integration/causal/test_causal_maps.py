"""What a session gets from a replica that is behind, and how it recovers from changes that are lost."""

from __future__ import annotations

import asyncio
import itertools
import math
from contextlib import aclosing, suppress
from typing import Any

import pytest
from causal_sample import app, at, caller, notes, protects, replies, write

from coterie import Session, deadline
from coterie._core.node import Node
from coterie._core.ports.background import cancel_and_wait
from coterie.errors import InvalidArgument, NotHereYet, Outcome, Unavailable
from coterie.replicated import Register
from coterie.replicated.crdt import Delta
from coterie.replicated.merged import frontier
from coterie.replicated.merged.block import ReplicationBlock
from coterie.replicated.merged.changes import Change
from coterie.replicated.merged.session import Dependency
from coterie.replicated.merged.spec import CAUSAL
from coterie.testing import Cluster

LONG_S = 300


async def written_on(node: Node) -> str:
    async with at(node) as session:
        await write("key")
    return session.seen


async def scan(key: str) -> Any:
    return [item.key async for item in notes.scan(key)]


async def watch(key: str) -> Any:
    async with aclosing(notes.watch(key)) as changes:
        return await anext(changes)


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize("operation", [notes.get, write, notes.delete, replies.get, scan, watch])
async def test_a_replica_that_is_behind_refuses_until_it_has_caught_up(
    split: Cluster, operation: Any, remote: bool
) -> None:
    seen = await written_on(split.nodes[0])
    split.network.cut("caller", "notes-1")
    async with caller(split) if remote else at(split.nodes[1]):
        async with app.session(seen, wait_s=0.01):
            with pytest.raises(NotHereYet, match="notes-2 has not yet received") as caught:
                await operation("key")
        assert caught.value.outcome is Outcome.NOT_APPLIED
        async with app.session(seen, wait_s=LONG_S):
            waiting = asyncio.ensure_future(operation("key"))
            await asyncio.sleep(0)
            split.network.heal("notes-1", "notes-2")
            await waiting


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize("read", [notes.get, scan, watch])
async def test_every_kind_of_read_binds_the_session(split: Cluster, read: Any, remote: bool) -> None:
    await written_on(split.nodes[0])
    split.network.cut("caller", "notes-2")
    async with caller(split) if remote else at(split.nodes[0]), app.session("") as session:
        await read("key")
    assert await protects(split, session.seen)


@pytest.mark.parametrize("remote", [False, True])
async def test_a_stale_read_forgets_nothing_and_a_write_is_never_stale(split: Cluster, remote: bool) -> None:
    seen = await written_on(split.nodes[0])
    split.network.cut("caller", "notes-1")
    place = caller(split) if remote else at(split.nodes[1])
    async with place, app.session(seen, wait_s=0, stale=True) as session:
        assert (await notes.get("key")).value is None
        assert await scan("") == ["hello"]
        with pytest.raises(NotHereYet):
            await write("other")
    assert await protects(split, session.seen)


@pytest.mark.parametrize("node", [0, 1])
async def test_a_caller_finds_the_replica_that_is_ahead(split: Cluster, node: int) -> None:
    seen = await written_on(split.nodes[node])
    async with caller(split), app.session(seen, wait_s=0):
        assert (await notes.get("key")).value == "written"


async def test_the_deadline_ends_the_wait(split: Cluster) -> None:
    async with at(split.nodes[1], await written_on(split.nodes[0]), wait_s=1e9):
        with deadline(0.01), pytest.raises(NotHereYet):
            await notes.get("key")


@pytest.mark.slow
async def test_a_durable_write_that_misses_the_engine_still_binds_the_session(split: Cluster) -> None:
    def lose_the_engine(note: Register[str]) -> None:
        note.set("written")
        split.network.cut("notes-1", "log")

    split.network.heal("notes-1", "log")
    async with at(split.nodes[0]) as session:
        with pytest.raises(Unavailable, match="needs the engine") as caught:
            await notes.update("key", lose_the_engine, durable=True)
    assert caught.value.outcome is Outcome.UNKNOWN
    assert await protects(split, session.seen)


async def test_an_orphaned_session_recovers_after_a_while(
    split: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = await written_on(split.nodes[0])
    await split.kill(0)
    split.network.heal("notes-2", "log")
    async with at(split.nodes[0], seen, wait_s=0.4):
        with pytest.raises(NotHereYet):
            await notes.get("key")
    monkeypatch.setattr(frontier, "LOST_AFTER_S", 0)
    async with at(split.nodes[0], seen, wait_s=LONG_S) as session:
        assert (await notes.get("key")).value is None
    assert session.seen != seen
    assert split.nodes[0].runtime.block(ReplicationBlock).messenger.counters.lost_dependencies


async def test_the_writes_of_a_node_that_is_down_for_a_moment_are_not_declared_lost(split: Cluster) -> None:
    seen = await written_on(split.nodes[1])
    writer = await split.kill(1)
    split.network.heal("notes-1", "log")
    async with at(split.nodes[0], seen, wait_s=0.5):
        with pytest.raises(NotHereYet):
            await notes.get("key")
    split.network.heal("notes-2", "log")
    await split.restart(writer)
    async with at(split.nodes[0], seen, wait_s=LONG_S):
        assert (await notes.get("key")).value == "written"


async def test_a_node_without_the_engine_declares_nothing_lost(
    split: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(frontier, "LOST_AFTER_S", 0)
    async with at(split.nodes[1], await written_on(split.nodes[0]), wait_s=0.5):
        with pytest.raises(NotHereYet):
            await notes.get("key")


async def test_a_forged_token_is_replaced_and_changes_no_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frontier, "LOST_AFTER_S", 0)
    async with Cluster(app, nodes=2) as cluster:
        async with at(cluster.nodes[0]) as honest:
            await notes.put("key", "written", durable=True)
        forged = Session()
        forged.advance(Dependency(writer, 2**60) for writer in (min(honest.dependencies).writer, *range(200)))
        async with at(cluster.nodes[1], forged.seen, wait_s=LONG_S) as session:
            assert (await notes.get("key")).value == "written"
        assert session.seen == honest.seen
        assert not cluster.nodes[1].runtime.block(ReplicationBlock).messenger.counters.lost_dependencies


@pytest.mark.parametrize("read", [notes.get, watch])
async def test_a_token_stays_short_after_hundreds_of_writers(split: Cluster, read: Any) -> None:
    split.network.heal("notes-1", "notes-2")  # Without the Log, the changes of all writers stay in the tails.
    replica = split.nodes[0].runtime.block(ReplicationBlock).followers[CAUSAL].replica
    for first in (1000, 2000):  # More writers arrive right after the first compaction.
        dots = [(2**61 + first + n, 1) for n in range(400)]
        changes = [Change("notes/", dot, Delta(dot, ()).encode()) for dot in dots]
        assert await replica.adopt(replica.logged.generation, changes)
        seen = await written_on(split.nodes[0])
        assert len(seen) < 80
        async with at(split.nodes[1], seen, wait_s=LONG_S) as session:  # This node only reads.
            await read("key")
        assert len(session.seen) < 80


async def test_forged_tokens_cannot_keep_a_session_waiting_for_lost_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def forge() -> None:
        for writer in itertools.count(100):
            async with app.session("", wait_s=0) as forged:
                forged.advance([Dependency(writer, 1, verified=False)])
                with suppress(NotHereYet):
                    await notes.get("key")
            await asyncio.sleep(0)

    monkeypatch.setattr(frontier, "_MAX_MISSING", 1)
    monkeypatch.setattr(frontier, "LOST_AFTER_S", 0.2)
    async with Cluster(app, nodes=1), app.session(wait_s=LONG_S) as session:
        forging = asyncio.create_task(forge())
        session.advance([Dependency(7, 1)])
        await notes.get("key")
        assert not forging.done()
        await cancel_and_wait([forging])


@pytest.mark.parametrize(
    "options", [{"seen": "?"}, {"seen": b""}, {"seen": "é.\ud800"}, {"wait_s": -1}, {"wait_s": math.inf}]
)
async def test_bad_arguments_are_refused(split: Cluster, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument):
        await app.session(**options).__aenter__()
