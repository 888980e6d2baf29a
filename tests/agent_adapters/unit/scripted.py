"""The same scripted agent on each framework. Each turn of its script says a text, and calls some tools."""

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

import agents
import pydantic_ai
from agents.testing import ModelCall, ModelStep, ScriptedModel, assistant_message, function_call
from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langchain_core.tools import tool
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from coterie.agents.langchain import CoterieMiddleware, inline_threads
from coterie.agents.openai import durable
from coterie.agents.pydantic_ai import CoterieDurability

Turn = tuple[str, Sequence[tuple[str, dict[str, Any]]]]
Script = Callable[[list[str]], Turn]
"""Gets the results of all tools so far. It may raise the error of a provider."""
Ask = Callable[..., Awaitable[str]]
"""Runs the agent, optionally with a context for its tools."""

agents.set_tracing_disabled(True)


def pydantic_model(script: Script) -> FunctionModel:
    def turn(messages: list[pydantic_ai.ModelMessage]) -> tuple[int, Turn]:
        kinds = pydantic_ai.ToolReturnPart | pydantic_ai.RetryPromptPart
        results = [str(part.content) for each in messages for part in each.parts if isinstance(part, kinds)]
        return len(results), script(results)

    async def whole(messages: list[pydantic_ai.ModelMessage], _: object) -> pydantic_ai.ModelResponse:
        done, (text, calls) = turn(messages)
        parts = [pydantic_ai.ToolCallPart(*call, tool_call_id=f"c{n}") for n, call in enumerate(calls, done)]
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart(text), *parts])

    async def streamed(messages: list[pydantic_ai.ModelMessage], _: object) -> AsyncIterator[Any]:
        done, (text, calls) = turn(messages)
        for letter in text:
            yield letter
        for number, (name, arguments) in enumerate(calls, done):
            yield {number + 1: DeltaToolCall(name, json.dumps(arguments), tool_call_id=f"c{number}")}

    return FunctionModel(whole, stream_function=streamed)


def openai_model(script: Script) -> ScriptedModel:
    def respond(call: ModelCall) -> ModelStep:
        results = [str(each["output"]) for each in call.input if each.get("type") == "function_call_output"]
        text, calls = script(results)
        called = [function_call(*each, call_id=f"c{n}") for n, each in enumerate(calls, len(results))]
        return ModelStep(output=[assistant_message(text, item_id=f"m{len(results)}"), *called])

    return ScriptedModel([ModelStep.respond(respond)] * 2000)


class LangChainModel(BaseChatModel):
    script: Script

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_: Any, **__: Any) -> LangChainModel:
        return self

    def _turn(self, messages: list[BaseMessage]) -> dict[str, Any]:
        results = [str(each.text) for each in messages if each.type == "tool"]
        text, calls = self.script(results)
        numbered = enumerate(calls, len(results))
        called = [{"name": name, "args": arguments, "id": f"c{n}"} for n, (name, arguments) in numbered]
        return {"content": text, "tool_calls": called}

    def _generate(self, messages: list[BaseMessage], **_: Any) -> ChatResult:
        return ChatResult(generations=[ChatGeneration(message=AIMessage(**self._turn(messages)))])

    async def _agenerate(self, messages: list[BaseMessage], **_: Any) -> ChatResult:
        return self._generate(messages)

    async def _astream(self, messages: list[BaseMessage], **_: Any) -> AsyncIterator[ChatGenerationChunk]:
        yield ChatGenerationChunk(message=AIMessageChunk(**self._turn(messages)))


def on_langchain(script: Script, functions: Sequence[Any], prompt: str = "", /, **options: Any) -> Ask:
    agent = create_agent(
        LangChainModel(script=script),
        [tool(each, description="A tool.") for each in functions],
        system_prompt=prompt,
        middleware=[CoterieMiddleware(**options)],
    )

    async def ask(context: Any = None) -> str:
        with inline_threads():
            state = await agent.ainvoke({"messages": ["Hello"]}, context=context)
        return str(state["messages"][-1].text)

    return ask


def on_pydantic_ai(script: Script, functions: Sequence[Any], prompt: str = "", /, **options: Any) -> Ask:
    agent = pydantic_ai.Agent(
        pydantic_model(script),
        name="support",
        tools=functions,
        instructions=lambda: prompt,
        capabilities=[CoterieDurability(**options)],
    )

    async def ask(context: Any = None) -> str:
        limits = pydantic_ai.UsageLimits(request_limit=None)
        return (await agent.run("Hello", deps=context, usage_limits=limits)).output

    return ask


def on_openai_agents(script: Script, functions: Sequence[Any], prompt: str = "", /, **options: Any) -> Ask:
    tools: list[agents.Tool] = [agents.function_tool(each, failure_error_function=None) for each in functions]
    agent = durable(
        agents.Agent("support", model=openai_model(script), tools=tools, instructions=prompt), **options
    )

    async def ask(context: Any = None) -> str:
        return str((await agents.Runner.run(agent, "Hello", context=context, max_turns=1000)).final_output)

    return ask
