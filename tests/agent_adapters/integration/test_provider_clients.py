"""All adapters, through the providers' own client libraries, against a local server."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import agents
import anthropic
import openai
import pydantic
import pydantic_ai
import pytest
from aiohttp.test_utils import RawTestServer
from langchain.agents import create_agent
from langchain.agents.structured_output import ProviderStrategy
from langchain_anthropic import ChatAnthropic
from langchain_openai import ChatOpenAI
from provider_server import ANSWER, RECEIPT, WORDS, Provider
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.anthropic import AnthropicProvider
from pydantic_ai.providers.openai import OpenAIProvider

from coterie import App, Retry, receive
from coterie.agents.langchain import CoterieMiddleware, inline_threads
from coterie.agents.openai import durable
from coterie.agents.pydantic_ai import CoterieDurability
from coterie.errors import Parked, RemoteError
from coterie.testing import Cluster

pytestmark = pytest.mark.nightly

agents.set_tracing_disabled(True)

Ask = Callable[[], Awaitable[str]]
Stack = Callable[..., Ask]
QUICKLY = Retry(attempts=3, base_s=0.001)
refunded: list[str] = []


def refund(order: str) -> str:
    """Refund an order."""
    refunded.append(order)
    return RECEIPT


@pytest.fixture
async def provider() -> AsyncIterator[Provider]:
    refunded.clear()
    provider = Provider()
    async with RawTestServer(provider.handle) as server:
        provider.url = str(server.make_url(""))
        yield provider


def client_options(provider: Provider) -> dict[str, Any]:
    return {"base_url": provider.url, "api_key": "unused", "max_retries": 0}


def with_pydantic_ai(api: str, provider: Provider, **options: Any) -> Ask:
    if api == "messages":
        client = anthropic.AsyncAnthropic(**client_options(provider))
        model = AnthropicModel("small", provider=AnthropicProvider(anthropic_client=client))
    else:
        client = openai.AsyncOpenAI(**client_options(provider))
        kind = {"chat": OpenAIChatModel, "responses": OpenAIResponsesModel}[api]
        model = kind("small", provider=OpenAIProvider(openai_client=client))
    durability = CoterieDurability(retry=QUICKLY, **options)
    agent = pydantic_ai.Agent(model, name="support", tools=[refund], capabilities=[durability])

    async def ask() -> str:
        return (await agent.run("Hello")).output

    return ask


def openai_agent(api: str, provider: Provider, **options: Any) -> agents.Agent[None]:
    kind = {"chat": agents.OpenAIChatCompletionsModel, "responses": agents.OpenAIResponsesModel}[api]
    model = kind("small", openai.AsyncOpenAI(**client_options(provider)))
    agent = agents.Agent("support", model=model, tools=[agents.function_tool(refund)])
    return durable(agent, retry=QUICKLY, **options)


def with_openai_agents(api: str, provider: Provider, **options: Any) -> Ask:
    agent = openai_agent(api, provider, **options)

    async def ask() -> str:
        return (await agents.Runner.run(agent, "Hello")).final_output

    return ask


def with_run_streamed(api: str, provider: Provider, **options: Any) -> Ask:
    """The answer is made from the deltas, and is right only if there is exactly one."""
    agent = openai_agent(api, provider, **options)

    async def ask() -> str:
        stream = agents.Runner.run_streamed(agent, "Hello").stream_events()
        events = [each.data async for each in stream if each.type == "raw_response_event"]
        return "|".join(each.delta for each in events if each.type == "response.output_text.delta")

    return ask


def with_langchain(api: str, provider: Provider, response_format: Any = None, **options: Any) -> Ask:
    if api == "messages":
        model = ChatAnthropic(model="small", max_tokens=100, **client_options(provider))
    else:
        model = ChatOpenAI(model="small", use_responses_api=api == "responses", **client_options(provider))
    middleware = [CoterieMiddleware(retry=QUICKLY, **options)]
    agent = create_agent(model, [refund], middleware=middleware, response_format=response_format)

    async def ask() -> str:
        with inline_threads():
            state = await agent.ainvoke({"messages": ["Hello"]})
        return str(state["messages"][-1].text)

    return ask


APIS = {
    with_pydantic_ai: ["chat", "responses", "messages"],
    with_openai_agents: ["chat", "responses"],
    with_run_streamed: ["responses"],
    with_langchain: ["chat", "responses", "messages"],
}
STACKS = {f"{make.__name__}-{api}": partial(make, api) for make, apis in APIS.items() for api in apis}
on_every_stack = pytest.mark.parametrize("stack", list(STACKS.values()), ids=list(STACKS))
streamed_or_not = pytest.mark.parametrize("streams", [False, True])


@on_every_stack
@streamed_or_not
async def test_a_replay_after_a_crash_sends_no_request(
    provider: Provider, stack: Stack, streams: bool
) -> None:
    app = App("agent")
    tokens = app.output("tokens", str)
    go_on = app.signal("go_on", bool)
    answered = app.query("answered", str)
    ask = stack(provider, output=tokens if streams else None)
    answers: list[str] = []

    @app.workflow
    async def chat() -> None:
        answers.append(await ask())
        answered.set(answers[-1])
        await receive(go_on)

    async with Cluster(app, nodes=1, lease_s=60) as cluster:
        run = await chat.start()
        await anext(run.follow(answered))
        await cluster.add()
        await cluster.kill(0)
        await run.signal(go_on, True)
        await run.result()
        assert [item.value async for item in run.read(tokens)] == (WORDS if streams else [])
    assert answers == [ANSWER, ANSWER]
    assert provider.requests == ["call", "answer"]
    assert refunded == ["a"]


@on_every_stack
@streamed_or_not
async def test_429_is_retried_400_fails_the_run_and_a_retry_continues_it(
    provider: Provider, stack: Stack, streams: bool
) -> None:
    app = App("agent")
    chat = app.workflow(stack(provider, output=app.output("tokens", str) if streams else None))
    provider.refusals = [429, 400]
    async with Cluster(app, nodes=1, lease_s=60):
        run = await chat.start()
        with pytest.raises(RemoteError, match=r"400.*the provider refuses"):
            await run.result()
        assert provider.requests == ["call", "answer", "answer"]
        await run.retry()
        assert await run.result() == ANSWER
    assert provider.requests == ["call", "answer", "answer", "answer"]
    assert refunded == ["a"]


class Essay(pydantic.BaseModel):
    text: str


STRUCTURED = {
    f"structured-{api}": partial(with_langchain, api, response_format=ProviderStrategy(Essay))
    for api in APIS[with_langchain]
}


@pytest.mark.parametrize("name", [*STACKS, *STRUCTURED])
@streamed_or_not
async def test_a_truncated_answer_is_requested_once(provider: Provider, name: str, streams: bool) -> None:
    app = App("agent")
    stack = (STACKS | STRUCTURED)[name]
    chat = app.workflow(stack(provider, output=app.output("tokens", str) if streams else None))
    provider.truncates = True
    async with Cluster(app, nodes=1, lease_s=60):
        with suppress(RemoteError, Parked):  # The frameworks differ in whether and where they raise.
            await chat()
    assert provider.requests == ["call"]
