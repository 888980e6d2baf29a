"""A support agent that streams its answer, asks a person for approval, and refunds exactly once.

    pip install 'coterie[pydantic-ai,sqlalchemy]' fastapi uvicorn
    uvicorn --app-dir examples support_agent:api      then open http://localhost:8000
    coterie sim examples/support_agent.py             no order is refunded twice, whatever happens

Kill the server at any time, and start it again: the page ends with the right text. The model is a script that
needs no network. For a real one, set the variable MODEL, such as `openai:gpt-5.2`, and that provider's key.
A real shop would also check who may read a chat, and who may approve a refund.
"""

import asyncio
import json
import os
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Annotated

from fastapi import Body, FastAPI, Header
from fastapi.responses import HTMLResponse, StreamingResponse
from pydantic_ai import (
    Agent,
    DeferredToolRequests,
    DeferredToolResults,
    ModelMessage,
    RunContext,
    ToolReturnPart,
    UserPromptPart,
)
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel
from sqlalchemy import Column, Integer, MetaData, Table, create_engine, select
from sqlalchemy.orm import Session, sessionmaker

from coterie import App, receive, step
from coterie.agents.pydantic_ai import CoterieDurability
from coterie.errors import Conflict
from coterie.testing import Simulation

PAUSE_S = float(os.environ.get("PAUSE_S", "0.1"))
"""How long the scripted model takes for each word."""

metadata = MetaData()
refunds = Table("refunds", metadata, Column("id", Integer, primary_key=True), Column("order_id", Integer))
engine = create_engine(os.environ.get("DATABASE_URL", "sqlite:///support.db"))
sessions = sessionmaker(engine)

app = App("support")
db = app.sqlalchemy(sessions, metadata)
tokens = app.output("tokens", str)
approved = app.signal("approved", bool)


@app.lifespan
def database() -> Iterator[None]:
    """Create the tables at the first start, and close the pool at the end."""
    metadata.create_all(engine)
    yield
    engine.dispose()


async def script(messages: list[ModelMessage], _: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
    """Stand in for a model: refund the order that the question ends with, and tell the result."""
    [last] = [part for part in messages[-1].parts if isinstance(part, ToolReturnPart | UserPromptPart)]
    is_over = isinstance(last, ToolReturnPart)
    text = f"Thank you for waiting. {last.content}" if is_over else "I am sorry about that. Let me refund it."
    for word in text.split():
        await asyncio.sleep(PAUSE_S)
        yield f"{word} "
    if not is_over:
        yield {1: DeltaToolCall("refund", json.dumps({"order_id": int(str(last.content).split()[-1])}))}


async def ask_a_person(_: RunContext[object], requests: DeferredToolRequests) -> DeferredToolResults:
    """Wait for a decision on each call. This runs in the body of the workflow, so it may take days."""
    results = DeferredToolResults()
    for call in requests.approvals:
        await step(tokens.write, f"\n[Approve the refund of order {call.args_as_dict()['order_id']}?]\n")
        decision = await receive(approved, timeout_s=7 * 86_400)
        results.approvals[call.tool_call_id] = bool(decision)
    return results


agent = Agent(
    os.environ.get("MODEL") or FunctionModel(stream_function=script),
    name="support",
    instructions="You work for a tea shop. Refund orders that have arrived broken.",
    capabilities=[HandleDeferredToolCalls(ask_a_person), CoterieDurability(output=tokens)],
)


@db.transaction
def store_refund(session: Session, order_id: int) -> None:
    """Add a refund to the shop's books. It commits once, however often the step of the tool runs."""
    session.execute(refunds.insert().values(order_id=order_id))


@agent.tool_plain(requires_approval=True)
async def refund(order_id: int) -> str:
    """Pay the customer back for an order."""
    await store_refund(order_id)
    return f"Order {order_id} is refunded."


@app.workflow
async def chat(question: str) -> str:
    """Answer a customer."""
    return (await agent.run(question)).output


node = app.asgi()
api = FastAPI(lifespan=node.lifespan)
api.add_middleware(node.middleware)  # So that endpoints can use handles.


@api.put("/chats/{chat_id}")
async def ask(chat_id: str, question: Annotated[str, Body()]) -> None:
    """Start a chat, unless it has started."""
    await chat.options(id=chat_id).start(question)


@api.post("/chats/{chat_id}/approval")
async def approve(chat_id: str, is_approved: Annotated[bool, Body()]) -> None:
    """Pass on the decision of a person."""
    with suppress(Conflict):  # The chat has ended.
        await chat.handle(chat_id).signal(approved, is_approved)


@api.get("/chats/{chat_id}/events")
async def events(chat_id: str, last_event_id: Annotated[int, Header(ge=0)] = 0) -> StreamingResponse:
    """Send the answer as server-sent events. After a lost connection, the browser says where it was."""

    async def lines() -> AsyncIterator[str]:
        async for item in chat.handle(chat_id).read(tokens, after=last_event_id):
            yield f"id: {item.id}\ndata: {json.dumps([item.step, item.value])}\n\n"
        yield "event: end\ndata:\n\n"

    return StreamingResponse(lines(), media_type="text/event-stream")


@api.get("/", response_class=HTMLResponse)
def page() -> str:
    """Show the chat that the address names, or a new one."""
    return """<!doctype html><title>Support</title>
<p>My teapot arrived in pieces. It was order 7</p>
<p id=answer style="white-space: pre-line"></p>
<button value=true>Approve</button> <button value=false>Refuse</button>
<script type=module>
  location.hash ||= crypto.randomUUID();
  const chat = `/chats/${location.hash.slice(1)}`, headers = { "content-type": "application/json" };
  const question = document.querySelector("p").textContent;
  await fetch(chat, { method: "PUT", headers, body: JSON.stringify(question) });
  for (const button of document.querySelectorAll("button"))
    button.onclick = () => fetch(`${chat}/approval`, { method: "POST", headers, body: button.value });

  let items = [];
  const source = new EventSource(`${chat}/events`);
  source.onmessage = ({ data }) => {
    const [step, text] = JSON.parse(data);
    if (text === null) items = items.filter((item) => item.step !== step);  // A retraction.
    else items.push({ step, text });
    answer.textContent = items.map((item) => item.text).join("");
  };
  source.addEventListener("end", () => source.close());
</script>"""


# What follows is for `coterie sim` alone.

simulation = Simulation(app)


@simulation.simulated_database
def schema(_url: str) -> None:
    """Prepare the database before any node starts."""
    metadata.create_all(engine)


@simulation.workload(clients=2)
async def customer() -> None:
    """Ask for a refund, and check that the streamed text ends with the answer, and has it once."""
    run = await chat.start(f"It is broken. It was order {random.getrandbits(31)}")
    await run.signal(approved, random.random() < 0.8)
    steps: dict[str, str] = {}
    async for item in run.read(tokens):
        steps[item.step] = "" if item.value is None else steps.get(item.step, "") + item.value
    assert [*steps.values()][-1] == await run.result()


@simulation.always
def no_order_is_refunded_twice() -> bool:
    """Each order has at most one refund."""
    with sessions() as session:
        orders = session.scalars(select(refunds.c.order_id)).all()
    return len(set(orders)) == len(orders)
