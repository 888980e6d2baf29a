"""Unchanged agents of each framework, in workflows."""

import asyncio
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from typing import Any

import agents
import httpx
import openai
import pydantic_ai
import pytest
from langchain.tools import ToolRuntime
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.models.fallback import FallbackModel
from scripted import Ask, Turn, on_langchain, on_openai_agents, on_pydantic_ai, openai_model, pydantic_model

from coterie import App, Retry, receive
from coterie._core.storage.reading import read_all
from coterie.agents import ToolOptions
from coterie.agents.openai import durable
from coterie.agents.pydantic_ai import CoterieDurability
from coterie.errors import Cancelled, InvalidConfiguration, Parked, RemoteError
from coterie.testing import Cluster, run_workflow

pytestmark = pytest.mark.nightly

Framework = Callable[..., Ask]
on_each = pytest.mark.parametrize("framework", [on_pydantic_ai, on_openai_agents, on_langchain])
QUICKLY = Retry(attempts=3, base_s=0.001)


def in_a_workflow(app: App, ask: Callable[[], Any]) -> Any:
    async def chat() -> str:
        return str(await ask())

    return app.workflow(chat)


def two_refunds(results: list[str]) -> Turn:
    if results:
        return f"Done: {', '.join(results)}", []
    return "Wait. ", [("refund", {"order": "a"}), ("refund", {"order": "b"})]


def refusal(framework: Framework, status: int) -> Exception:
    if framework is on_pydantic_ai:
        return ModelHTTPError(status, "model")
    response: Any = httpx.Response(status, request=httpx.Request("POST", "http://provider"))
    return openai.APIStatusError("refused", response=response, body=None)


@pytest.mark.parametrize("streams", [False, pytest.param(True, marks=pytest.mark.nightly)])
@on_each
async def test_a_crash_at_any_write_repeats_no_finished_call(framework: Framework, streams: bool) -> None:
    app, calls = App("agent"), list[str]()
    tokens, refunds = app.output("tokens", str), app.map("refunds", int)

    def script(results: list[str]) -> Turn:
        calls.append(f"model {len(results)}")
        return two_refunds(results)

    async def refund(order: str) -> str:
        calls.append("tool")
        await refunds.update(order, lambda count: count + 1, default=0)
        return order

    chat = in_a_workflow(app, framework(script, [refund], output=tokens if streams else None))

    async def check() -> None:
        # Only what was in progress runs again: one call of the model, or the two tools.
        again = Counter(calls) - Counter(["model 0", "tool", "tool", "model 2"])
        assert again <= Counter(tool=2) or again.total() == 1
        assert calls == sorted(calls, key=["model 0", "tool", "model 2"].index)
        assert (await refunds.get("a"), await refunds.get("b")) == (1, 1)
        calls.clear()
        texts: dict[str, str] = {}
        async for item in chat.handle((await chat.find())[0].id).read(tokens):
            texts[item.step] = "" if item.value is None else texts.get(item.step, "") + item.value
        assert [*texts.values()] == ["Wait. ", "Done: a, b"] * streams

    assert await run_workflow(app, chat, check=check) == "Done: a, b"


@on_each
async def test_tools_run_in_parallel_and_are_undone_with_their_arguments(framework: Framework) -> None:
    app, both, undone = App("agent"), asyncio.Barrier(2), list[str]()
    never, answered = app.signal("never", bool), app.query("answered", str)

    async def refund(order: str) -> str:
        await both.wait()
        return order

    def take_back(order: str) -> None:
        undone.append(order)

    ask = framework(two_refunds, [refund], tools={"refund": ToolOptions(undo=take_back)})

    @app.workflow
    async def chat() -> None:
        answered.set(await ask())
        await receive(never)

    async with Cluster(app, nodes=1):
        run = await chat.start()
        assert await anext(run.follow(answered)) == "Done: a, b"
        await run.cancel()
        with pytest.raises(Cancelled):
            await run.result()
    assert sorted(undone) == ["a", "b"]


@pytest.mark.parametrize(("status", "attempts"), [(401, 1), (429, 3)])
@on_each
async def test_an_error_of_the_provider_keeps_its_type(
    framework: Framework, status: int, attempts: int
) -> None:
    app, calls = App("agent"), list[object]()

    def script(results: list[str]) -> Turn:
        calls.append(results)
        raise refusal(framework, status)

    ask = framework(script, [], retry=QUICKLY)

    @app.workflow
    async def chat(catches: bool) -> int:
        try:
            await ask()
        except (ModelHTTPError, openai.APIStatusError) as error:
            if not catches:
                raise
            return error.status_code
        return 0

    async with Cluster(app, nodes=1):
        assert (await chat(True), len(calls)) == (status, attempts)
        with pytest.raises(RemoteError, match=r"refused|status_code"):
            await chat(False)


async def test_a_request_to_retry_reaches_the_model_and_a_bad_result_says_why() -> None:
    app = App("agent")

    def refund(order: str) -> Any:
        assert threading.current_thread() is not threading.main_thread()
        if order == "a":
            raise pydantic_ai.ModelRetry("no such order")
        return object()

    def script(results: list[str]) -> Turn:
        return "", [("refund", {"order": "b" if results == ["no such order"] else "a"})]

    chat = in_a_workflow(app, on_pydantic_ai(script, [refund]))
    async with Cluster(app, nodes=1):
        with pytest.raises(RemoteError, match=r"the result of \S+refund cannot be stored"):
            await chat()


@pytest.mark.parametrize("change", ["prompt", "new tool", "removed tool"])
@on_each
async def test_an_open_run_continues_after_a_change_unless_it_has_used_what_is_gone(
    framework: Framework, change: str
) -> None:
    app = App("agent")
    go_on, answered = app.signal("go_on", bool), app.query("answered", str)

    def refund(order: str) -> str:
        return order

    def other() -> str:
        return ""

    versions = [framework(two_refunds, [refund], "Be kind.")]

    @app.workflow
    async def chat() -> str:
        answered.set(answer := await versions[-1]())
        await receive(go_on)
        return answer

    async with Cluster(app, nodes=1) as cluster:
        run = await chat.start()
        await anext(run.follow(answered))
        await cluster.stop(0)
        tools = {"prompt": [refund], "new tool": [refund, other], "removed tool": [other]}[change]
        versions.append(framework(lambda _: ("It has asked again.", []), tools, "Be brief."))
        await cluster.add()
        await run.signal(go_on, True)
        if change == "removed tool" and framework is not on_langchain:  # It looks up tools in the step.
            with pytest.raises(Parked, match="refund"):
                await run.result()
        else:
            assert await run.result() == "Done: a, b"


@on_each
async def test_the_stored_bytes_grow_in_proportion_to_the_turns(framework: Framework) -> None:
    async def stored_after(turns: int) -> int:
        app = App("agent")

        async def look() -> str:
            return "x" * 100

        chat = in_a_workflow(
            app, framework(lambda seen: ("Hm.", [("look", {})] * (len(seen) < turns)), [look])
        )
        async with Cluster(app, nodes=1, lease_s=60) as cluster:
            await chat()
            return sum(
                len(each.value) for each in await read_all(cluster.nodes[0].runtime.ports.store, "agent/")
            )

    assert 9 < await stored_after(200) / await stored_after(20) < 11


@on_each
async def test_outside_of_a_workflow_the_agent_runs_as_usual(framework: Framework) -> None:
    async def refund(order: str) -> str:
        return order

    assert await framework(two_refunds, [refund], output=App("agent").output("tokens", str))() == "Done: a, b"


@pytest.mark.parametrize("wrap", [lambda agent: agent, agents.handoff])
async def test_openai_agents_hands_off_and_waits_for_an_approval(wrap: Callable[[Any], Any]) -> None:
    app, refunded = App("agent"), list[str]()
    approved = app.signal("approved", bool)

    @agents.function_tool(needs_approval=True)
    def refund(order: str) -> str:
        refunded.append(order)
        return "refunded"

    def bill(results: list[str]) -> Turn:
        return (results[-1], []) if len(results) > 1 else ("", [("refund", {"order": "a"})])

    billing = agents.Agent("billing", model=openai_model(bill), tools=[refund])
    triage = agents.Agent("triage", model=openai_model(lambda _: ("", [("transfer_to_billing", {})])))
    triage.handoffs, billing.handoffs = [wrap(billing)], [triage]
    agent = durable(triage)

    @app.workflow
    async def chat() -> str:
        result = await agents.Runner.run(agent, "Hello")
        while result.interruptions:
            state = result.to_state()
            for call in result.interruptions:
                (state.approve if await receive(approved) else state.reject)(call)
            result = await agents.Runner.run(agent, state)
        return str(result.final_output)

    assert "not approved" in await run_workflow(app, chat, signals=[(approved, False)], crash_at="")
    assert not refunded
    assert await run_workflow(app, chat, signals=[(approved, True)]) == "refunded"


async def test_openai_agents_streams_in_a_body_and_an_agent_as_a_tool_waits_for_its_approval() -> None:
    app = App("agent")
    approved = app.signal("approved", bool)

    @agents.function_tool(needs_approval=True)
    def refund() -> str:
        return "refunded"

    def calls_once(*call: Any) -> Any:
        return openai_model(lambda seen: (seen[0], []) if seen else ("", [call]))

    inner = agents.Agent("inner", model=calls_once("refund", {}), tools=[refund])
    outer = agents.Agent("outer", model=calls_once("ask", {"input": "?"}), tools=[inner.as_tool("ask", "")])
    with pytest.raises(InvalidConfiguration, match="not durable"):
        durable(outer)
    agent = durable(outer.clone(tools=[durable(inner).as_tool("ask", "")]))

    @app.workflow
    async def chat() -> str:
        result = agents.Runner.run_streamed(agent, "Hello")
        async for _ in result.stream_events():
            pass
        await receive(approved)
        (state := result.to_state()).approve(result.interruptions[0])
        return str((await agents.Runner.run(agent, state)).final_output)

    assert await run_workflow(app, chat, signals=[(approved, True)]) == "refunded"


@dataclass
class Seat:
    row: int


@on_each
async def test_a_tool_that_keeps_failing_fails_the_run_and_undos_get_typed_arguments(
    framework: Framework,
) -> None:
    app, undone = App("agent"), list[object]()

    def book(seat: Seat, day: date) -> Seat:
        return seat

    def pay() -> None:
        raise OSError("the bank is closed")

    def release(seat: Seat, day: date) -> None:
        undone.append((seat, day))

    def script(results: list[str]) -> Turn:
        return "", [("pay", {}) if results else ("book", {"seat": {"row": 7}, "day": "2027-01-01"})]

    tools = {"book": ToolOptions(undo=release), "pay": ToolOptions(retry=QUICKLY)}
    chat = in_a_workflow(app, framework(script, [book, pay], tools=tools))
    async with Cluster(app, nodes=1):
        with pytest.raises(RemoteError, match="the bank is closed"):
            await chat()
    assert undone == [(Seat(7), date(2027, 1, 1))]


@dataclass
class Notes:
    orders: list[str]
    client: object = None


def with_notes(framework: Framework, work: Callable[[Notes, str], Any]) -> Ask:
    """Return an agent whose tool `refund` passes its context to `work`."""

    async def for_pydantic_ai(ctx: pydantic_ai.RunContext[Notes], order: str) -> str:
        return await work(ctx.deps, order)

    async def for_openai(ctx: agents.RunContextWrapper[Notes], order: str) -> str:
        return await work(ctx.context, order)

    async def for_langchain(runtime: ToolRuntime[Notes], order: str) -> str:
        return await work(runtime.context, order)

    tools = {on_pydantic_ai: for_pydantic_ai, on_openai_agents: for_openai, on_langchain: for_langchain}
    tools[framework].__name__ = "refund"
    return framework(two_refunds, [tools[framework]])


@on_each
async def test_a_changed_context_parks_the_run_and_a_retry_repeats_no_tool(framework: Framework) -> None:
    app = App("agent")
    refunded: list[str] = []
    both = asyncio.Barrier(2)
    is_fixed = False

    async def refund(notes: Notes, order: str) -> str:
        refunded.append(order)
        if not is_fixed:
            await both.wait()
            notes.orders.append(order)
        if order == "b":
            await asyncio.sleep(0.1)  # It is still in flight when the other call ends.
        return order

    ask = with_notes(framework, refund)
    chat = in_a_workflow(app, lambda: ask(Notes([])))
    async with Cluster(app, nodes=1, lease_s=60):
        run = await chat.start()
        with pytest.raises(Parked, match=r"Notes\) changed during .*refund.*return its findings"):
            await run.result()
        is_fixed = True
        await run.retry()
        assert await run.result() == "Done: a, b"
    assert sorted(refunded) == ["a", "b"]


@pytest.mark.parametrize("has_client", [False, True])
@on_each
async def test_a_context_that_is_unchanged_or_holds_a_client_does_not_park(
    framework: Framework, has_client: bool
) -> None:
    async def refund(notes: Notes, order: str) -> str:
        if has_client:
            notes.orders.append(order)
        return order

    app = App("agent")
    ask = with_notes(framework, refund)
    chat = in_a_workflow(app, lambda: ask(Notes([], object() if has_client else None)))
    async with Cluster(app, nodes=1, lease_s=60):
        assert await chat() == "Done: a, b"


async def test_the_run_fails_if_all_fallback_models_do() -> None:
    def script(_: list[str]) -> Turn:
        raise ModelHTTPError(500, "model")

    model = FallbackModel(pydantic_model(script), pydantic_model(script))
    agent = pydantic_ai.Agent(model, name="support", capabilities=[CoterieDurability(retry=QUICKLY)])
    chat = in_a_workflow(app := App("agent"), lambda: agent.run("Hello"))
    async with Cluster(app, nodes=1):
        with pytest.raises(RemoteError, match="All models"):
            await chat()
