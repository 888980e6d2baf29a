"""LangGraph's graphs in workflows, and the features that only LangChain's agents have."""

import operator
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any

import pytest
from langchain.agents import AgentState, create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain.agents.structured_output import ToolStrategy
from langchain.tools import ToolRuntime
from langchain_core.messages import ToolMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt
from scripted import LangChainModel, Turn, on_langchain

from coterie import App, receive, step
from coterie.agents.langchain import CoterieMiddleware, inline_threads
from coterie.errors import FinalError, Parked
from coterie.testing import Cluster, run_workflow

pytestmark = pytest.mark.nightly


async def resume_after_a_crash(make_graph: Callable[[], Any], given: object, resume: object) -> Any:
    """Run a graph up to its interrupt, kill the node, resume on another node, and return the final state."""
    app = App("graph")
    go_on = app.signal("go_on", bool)
    interrupts = app.query("interrupts", int)
    states = []

    @app.workflow
    async def review() -> None:
        graph = make_graph()
        config = {"configurable": {"thread_id": "only"}}
        with inline_threads():
            state = await graph.ainvoke(given, config)
            interrupts.set(len(state["__interrupt__"]))
            await receive(go_on)
            states.append(await graph.ainvoke(Command(resume=resume), config))

    async with Cluster(app, nodes=1, lease_s=60) as cluster:
        run = await review.start()
        assert await anext(run.follow(interrupts)) == 1
        await cluster.add()
        await cluster.kill(0)
        await run.signal(go_on, True)
        await run.result()
    return states[0]


async def test_a_graph_with_parallel_steps_a_plain_node_and_an_interrupt_repeats_no_call() -> None:
    calls: list[str] = []

    async def call(name: str) -> str:
        calls.append(name)
        return name

    def calling(name: str) -> Any:
        async def node(_: object) -> dict[str, list[str]]:
            return {"log": [await step(call, name, key=name)]}

        return node

    builder = StateGraph(Log)
    for name in ("left", "right", "send"):
        builder.add_node(name, calling(name))
    builder.add_node("approve", lambda _: {"log": [interrupt("Send it?")]})
    builder.add_edge(START, "left")
    builder.add_edge(START, "right")
    builder.add_edge(["left", "right"], "approve")
    builder.add_conditional_edges("approve", lambda _: "send")

    state = await resume_after_a_crash(lambda: builder.compile(InMemorySaver()), {"log": []}, "yes")
    assert state == {"log": ["left", "right", "yes", "send"]}
    assert sorted(calls) == ["left", "right", "send"]


@dataclass
class Log:
    log: Annotated[list[str], operator.add]


@dataclass
class Refunded:
    day: date


@dataclass
class Refused:
    day: date


class Orders(AgentState):
    orders: list[str]


@pytest.mark.parametrize("response_format", [Refunded, ToolStrategy(Refused | Refunded)])
async def test_an_agent_with_an_approval_a_command_and_a_structured_response(response_format: Any) -> None:
    calls: list[str] = []

    def refund(runtime: ToolRuntime) -> Command:
        """Refund the order."""
        calls.append("tool")
        message = ToolMessage("done", tool_call_id=runtime.tool_call_id)
        return Command(update={"orders": ["a"], "messages": [message]})

    def script(results: list[str]) -> Turn:
        calls.append("model")
        return "", [("Refunded", {"day": "2027-01-01"}) if results else ("refund", {})]

    def make_agent() -> Any:
        return create_agent(
            LangChainModel(script=script),
            [refund],
            middleware=[HumanInTheLoopMiddleware({"refund": True}), CoterieMiddleware()],
            response_format=response_format,
            state_schema=Orders,
            checkpointer=InMemorySaver(),
        )

    approval = {"decisions": [{"type": "approve"}]}
    state = await resume_after_a_crash(make_agent, {"messages": ["Hello"]}, approval)
    assert state["orders"] == ["a"]
    assert state["structured_response"] == Refunded(date(2027, 1, 1))
    assert calls == ["model", "tool", "model"]


@pytest.mark.parametrize(
    ("work", "why"),
    [
        (lambda: interrupt("May I?"), "cannot interrupt its graph"),
        (lambda: Command(graph=Command.PARENT, update={"day": date.min}), "contains a date"),
    ],
)
async def test_a_tool_that_cannot_be_recorded_says_why(work: Callable[[], object], why: str) -> None:
    def refund() -> object:
        return work()

    app = App("agent")
    chat = app.workflow(on_langchain(lambda _: ("", [("refund", {})]), [refund]))
    with pytest.raises(FinalError, match=why):
        await run_workflow(app, chat, crash_at="")


async def test_a_blocking_call_works_only_outside_of_a_body() -> None:
    app = App("agent")
    agent = create_agent(LangChainModel(script=lambda _: ("Hi", [])), middleware=[CoterieMiddleware()])
    assert agent.invoke({"messages": ["Hello"]})["messages"][-1].text == "Hi"

    @app.workflow
    async def chat() -> None:
        agent.invoke({"messages": ["Hello"]})

    async with Cluster(app, nodes=1, lease_s=60):
        with pytest.raises(Parked, match="ainvoke"):
            await chat()
