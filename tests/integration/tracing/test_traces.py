"""Traces without a collector: sampling, bad input, and what `coterie trace` finds."""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path

import pytest
from traced_shop import SAMPLED, SPAN, TRACE, TREE, counted, finished, outline, shop, tracer_of, until

from coterie import App, Retry, Transaction, step
from coterie.errors import NotFound, Overloaded
from coterie.gateway.admin.traces import trace, traces
from coterie.kernel.telemetry.tracing import span
from coterie.ports.context import trace_ids
from coterie.testing import Cluster

pytestmark = pytest.mark.exhaustive

TEA = {"sku": "tea"}
REFUSED = "coterie_trace_contexts_refused_total"


def current_trace() -> str:
    ids = trace_ids()
    assert ids
    return ids.trace_id


async def test_the_command_shows_a_request_without_configuration_or_opentelemetry(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("import coterie\napp = coterie.App('shop')")
    (tmp_path / "opentelemetry.py").write_text("raise SystemExit('OpenTelemetry was imported')")

    async def command(*arguments: str) -> str:
        words = ("-m", "coterie", "trace", "shop.py", *arguments)
        process = await asyncio.create_subprocess_exec(
            sys.executable, *words, cwd=tmp_path, stdout=asyncio.subprocess.PIPE
        )
        return (await process.communicate())[0].decode()

    async with shop(tmp_path / ".coterie") as (client, nodes):
        response = await client.post("/Shop/buy", json=TEA, headers={"x-request-id": "req-7"})
        assert response.json() == response.headers["x-request-id"] == "req-7"  # It reached the bank.
        found = await finished(nodes[0], "req-7", "commit shipped")
        assert outline(found) == TREE
        assert found.trace_id in response.headers["server-timing"]
        assert await trace(nodes[1].runtime, "order-tea") == found
        await client.post("/Shop/tip", json={"sku": "bug"})
        drawn = await command(found.trace_id[:12])
        assert len(drawn.splitlines()) == 2 + len(TREE)
        assert "~> process sales (shipping)" in drawn
        (failed,) = json.loads(await command("--failed", "--text", "Bank.charge", "--json"))["traces"]
        assert (failed["name"], failed["spans"], failed["nodes"]) == ("POST /Shop/tip", 4, ["bank", "front"])
        await nodes[1].crash()
        rest = await trace(nodes[0].runtime, found.trace_id)
        assert (rest.unreachable, outline(rest)[4:6]) == (
            ["orders"],
            ["Bank/charge @bank", "process sales @bank"],
        )


async def test_a_call_that_is_not_sampled_leaves_a_span_only_if_it_fails(tmp_path: Path) -> None:
    async with shop(tmp_path, trace_sample=0) as (client, nodes):
        fine = await client.post("/Shop/buy", json=TEA)
        assert fine.json() == fine.headers["x-request-id"]
        assert not (await traces(nodes[0].runtime)).traces
        with pytest.raises(NotFound, match="no node has the trace"):
            await trace(nodes[0].runtime, fine.json())
        failed = await client.post("/Shop/tip", json={"sku": "bug"})
        found = await trace(nodes[0].runtime, failed.headers["x-request-id"])
        assert sorted(outline(found)) == ["Bank/charge @bank", "Shop/tip @front"]
        assert "KeyError: 'bug'" in [row.span.error for row in found.rows]


async def test_a_slow_call_leaves_a_span_although_it_is_not_sampled(tmp_path: Path) -> None:
    async with shop(tmp_path, lambda: asyncio.sleep(0.02), trace_sample=0, trace_slow_s=0.01) as (
        client,
        nodes,
    ):
        await client.post("/Shop/tip", json=TEA)
        assert [each.spans for each in (await traces(nodes[0].runtime, slowest=True)).traces] == [2]


async def test_a_broken_traceparent_is_counted_and_starts_a_new_trace(tmp_path: Path) -> None:
    broken = [SAMPLED.upper(), SAMPLED[:-1], f"{SAMPLED}-x", f"ff{SAMPLED[2:]}", "é" * 999]
    broken += [SAMPLED.replace(TRACE, "0" * 32), SAMPLED.replace(SPAN, "0" * 16)]
    async with shop(tmp_path) as (client, nodes):
        for values in [*([each] for each in broken), [SAMPLED, SAMPLED]]:
            headers = [(b"x-request-id", b"a b"), *((b"traceparent", each.encode()) for each in values)]
            found = await finished(
                nodes[0], (await client.post("/Shop/tip", json=TEA, headers=headers)).json()
            )
            assert (found.rows[0].span.parent_id, len(found.rows)) == ("", 4)
        assert counted(nodes[0], REFUSED) == {"malformed": len(broken) + 1}
        later = {"traceparent": f"07-{TRACE}-{SPAN}-03-more"}
        assert (await client.post("/Shop/tip", json=TEA, headers=later)).json() == TRACE


async def test_strangers_cannot_force_more_sampling_than_the_limit(tmp_path: Path) -> None:
    token = "t" * 20
    async with shop(tmp_path, trace_incoming_per_s=1e-4, http_token=token) as (client, nodes):
        client.headers["traceparent"] = SAMPLED
        assert (await client.post("/Shop/tip", json=TEA)).status_code == 401
        client.headers["authorization"] = f"Bearer {token}"
        for _ in range(10):
            assert (await client.post("/Shop/tip", json=TEA)).json() == TRACE
        assert [tracer_of(node).recorded for node in nodes] == [3, 0, 1]
        assert counted(nodes[0], REFUSED) == {"rate_limited": 9}


async def test_nodes_without_tracing_pass_the_context_on(tmp_path: Path) -> None:
    async with shop(tmp_path, tracing="off") as (client, _):
        assert (await client.post("/Shop/buy", json=TEA, headers={"traceparent": SAMPLED})).json() == TRACE


async def test_a_stream_is_one_span_on_each_side(tmp_path: Path) -> None:
    async with shop(tmp_path) as (client, nodes):
        await client.post("/Shop/audit", json={}, headers={"traceparent": SAMPLED})
        spans = outline(await finished(nodes[0], TRACE))[2:]
        assert spans == ["  Bank/statement @front", "   Bank/statement @bank", *["    read sold @bank"] * 2]


async def test_a_request_that_hangs_shows_where_and_whose_lock_it_waits_for(tmp_path: Path) -> None:
    answer = asyncio.Event()
    async with shop(tmp_path, answer.wait) as (client, nodes), asyncio.TaskGroup() as tasks:
        tasks.create_task(client.post("/Shop/buy", json=TEA, headers={"traceparent": SAMPLED}))
        await until(lambda: nodes[2].pending)
        tasks.create_task(client.post("/Shop/buy", json=TEA, headers={"x-request-id": "second"}))
        await until(lambda: any(each.data.links for each in tracer_of(nodes[0]).running.values()))
        waits = (await trace(nodes[0].runtime, "second")).rows[-1].span
        assert (waits.name, waits.running) == ("acquire lock", True)
        assert outline(await trace(nodes[0].runtime, waits.links[0].trace_id)) == TREE[:10]
        answer.set()


async def test_a_job_starts_a_trace_and_each_attempt_of_a_handler_links_to_it() -> None:
    app, seen, attempts = App("jobs"), list[str](), list[int]()
    ticks = app.topic("ticks", int, partitions=1)

    @app.every(0.1, name="tick")
    async def tick() -> None:
        if not seen:
            seen.append(current_trace())
            with span("prepare", odd=float("nan"), text="\ud800" * 999):
                await ticks.publish_many([1])

    @ticks.subscribe(group="count", retry=Retry(attempts=3))
    async def count(txn: Transaction, value: int) -> None:
        attempts.append(value)
        with span(f"attempt {len(attempts)}"):
            assert len(attempts) > 1

    async with Cluster(app, nodes=1, lease_s=60) as cluster:
        await until(lambda: seen)
        rows = (await finished(cluster.nodes[0], seen[0], "attempt 2")).rows
        assert [row.span.name for row in rows[:3]] == ["schedule tick", "prepare", "send ticks"]
        assert [bool(row.span.error) for row in rows if row.linked] == [True, False]
        listed = (await traces(cluster.nodes[0].runtime, text="schedule tick", limit=1000)).traces
        (failed,) = (each for each in listed if each.error)
        assert failed.trace_id == seen[0]
        assert failed.error.startswith("a handler failed: AssertionError")


async def test_retries_and_missed_deadlines_show_in_the_spans_of_a_call(tmp_path: Path) -> None:
    refusal = Overloaded("busy")
    refusal.retry_after_s = 0.001
    refusals = [refusal]

    async def charging() -> None:
        if refusals:
            raise refusals.pop()
        await answer.wait()

    (answer := asyncio.Event()).set()
    async with shop(tmp_path, charging) as (client, nodes):
        await client.post("/Shop/tip", json=TEA, headers={"traceparent": SAMPLED})
        caller, first, second = (row.span for row in (await finished(nodes[0], TRACE)).rows[2:])
        assert [event.name for event in caller.events] == ["retry"]
        assert (first.error, second.error, second.attributes["coterie.attempt"]) == (
            "Overloaded: busy",
            "",
            2,
        )
        answer.clear()
        late = await client.post("/Shop/tip", json=TEA, headers={"coterie-timeout": "0.2"})
        rows = (await finished(nodes[0], late.headers["x-request-id"])).rows
        assert [row.span.attributes["error.type"] for row in rows[:2]] == ["504", "DeadlineExceeded"]


async def test_a_workflow_stays_in_its_trace_when_its_node_dies() -> None:
    app, seen = App("runs"), list[str]()

    async def work() -> None:
        seen.append(current_trace())
        if len(seen) == 1:
            await asyncio.Event().wait()

    @app.workflow
    async def long() -> None:
        await step(work)

    async with Cluster(app, nodes=2) as cluster:
        await long.options(id="one").start()
        await until(lambda: seen)
        await cluster.kill(next(at for at, node in enumerate(cluster.nodes) if tracer_of(node).running))
        await until(lambda: len(seen) > 1)
        assert seen[0] == seen[1]
