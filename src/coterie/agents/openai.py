"""The adapter for openai-agents. It copies an agent and makes its model, tool and MCP calls steps."""

# ruff: noqa: A002 - the framework passes `input` by name

import copy
import itertools
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, is_dataclass
from functools import cached_property, partial
from typing import Any, cast, get_type_hints

import openai
from agents import (
    Agent,
    AgentsException,
    FunctionTool,
    Handoff,
    Model,
    ModelBehaviorError,
    ModelProvider,
    ModelResponse,
    MultiProvider,
    RunContextWrapper,
    ToolOutputFileContent,
    ToolOutputImage,
    ToolOutputText,
    Usage,
    UserError,
)
from agents.function_schema import function_schema
from agents.items import TResponseInputItem, TResponseStreamEvent
from agents.mcp import MCPServer
from agents.tool_context import ToolContext
from mcp.types import CallToolResult
from mcp.types import Tool as McpTool
from openai.types.responses import Response, ResponseCompletedEvent, ResponseTextDeltaEvent
from pydantic import BaseModel, TypeAdapter
from pydantic_core import from_json, to_json

from coterie import Output, Retry
from coterie._core.replay.body import is_in_body
from coterie.errors import InvalidConfiguration

from .steps import ToolOptions, is_transient, record, warn_of_unknown_tools, write_token

__all__ = ["durable"]


_RESPONSE = TypeAdapter(ModelResponse)
_MCP_TOOLS = TypeAdapter(list[McpTool])
_MCP_RESULT = TypeAdapter(CallToolResult)
_TRUNCATION_MARKS = ("response.incomplete", "finish_reason='length'")
"""Texts in a `ModelBehaviorError` that mean a truncated response, as opposed to a broken stream."""


def durable[C](
    agent: Agent[C],
    *,
    output: Output[str] | None = None,
    tools: Mapping[str, ToolOptions] = {},
    retry: Retry | None = None,
    provider: ModelProvider | None = None,
) -> Agent[C]:
    """Return a copy of `agent` whose model and tool calls are steps when it runs in a workflow body.

        result = await Runner.run(durable(agent), question)

    The agents that `agent` hands off to become durable too. Outside of a workflow body, the copy runs as
    usual.

    Args:
        agent: An agent of the OpenAI Agents SDK.
        output: Receives the model's text as it arrives.
        tools: The options of tools, by name.
        retry: How a failed model call is retried.
        provider: Resolves models that agents name with a string, in place of `RunConfig.model_provider`.
    """
    adapter = _Adapter(output, tools, ToolOptions(retry=retry), provider or MultiProvider())
    clone = adapter.agent(agent)
    known = [each for _, each in adapter.copies.values()]
    if not any(each.mcp_servers or Handoff in map(type, each.handoffs) for each in known):
        names = []
        for each in known:
            names += [tool.name for tool in each.tools]
        warn_of_unknown_tools(tools, names)
    return clone


@dataclass
class _Adapter:
    output: Output[str] | None
    tools: Mapping[str, ToolOptions]
    default: ToolOptions
    provider: ModelProvider
    copies: dict[int, tuple[Agent[Any], Agent[Any]]] = field(default_factory=dict)
    """Each agent and its copy, keyed by the agent's `id`.

    This is needed because handoffs may form a cycle.
    """

    def agent[C](self, agent: Agent[C]) -> Agent[C]:
        if isinstance(agent.model, _Model):
            return agent
        if id(agent) not in self.copies:
            clone = agent.clone(
                model=_Model(agent, self),
                model_settings=agent.model_settings,
                tools=[self._tool(each) if isinstance(each, FunctionTool) else each for each in agent.tools],
                mcp_servers=[cast("MCPServer", _Server(each, self)) for each in agent.mcp_servers],
            )
            self.copies[id(agent)] = agent, clone
            clone.handoffs = [
                self.agent(each) if isinstance(each, Agent) else self._handoff(each)
                for each in agent.handoffs
            ]
        return self.copies[id(agent)][1]

    def _handoff[C](self, handoff: Handoff[C, Any]) -> Handoff[C, Any]:
        async def invoke(context: RunContextWrapper[C], arguments: str) -> Agent[Any]:
            return self.agent(await handoff.on_invoke_handoff(context, arguments))

        clone = copy.copy(handoff)
        clone.on_invoke_handoff = invoke
        return clone

    def _tool(self, tool: FunctionTool) -> FunctionTool:
        inner = tool._agent_instance
        if inner is not None:
            # An agent that is used as a tool runs in the workflow body. If it ran as a single step, a replay
            # would lose its approvals and its usage counts.
            if not isinstance(inner.model, _Model):
                hint = "write durable(agent).as_tool(...)"
                raise InvalidConfiguration(f"the agent of the tool {tool.name!r} is not durable", hint=hint)
            return tool
        clone = copy.copy(tool)
        clone.on_invoke_tool = _Tool(tool, self.tools.get(tool.name, ToolOptions())).invoke
        return clone


class _Tool:
    """Runs a function tool as a step.

    The step stores a pair: whether the result is an instance of the declared return class, and the result.
    """

    def __init__(self, tool: FunctionTool, options: ToolOptions) -> None:
        self._tool = tool
        self._options = options
        function = getattr(tool, "__wrapped__", None)
        self._parameters: type[BaseModel] | None = None
        if function and options.undo:
            self._parameters = function_schema(function, strict_json_schema=False).params_pydantic_model
        returns = get_type_hints(function).get("return") if function else None
        is_class = isinstance(returns, type) and (issubclass(returns, BaseModel) or is_dataclass(returns))
        self._result_class: Any = returns if is_class else None

    async def invoke(self, context: ToolContext[Any], arguments: str) -> object:
        tool = self._tool
        options = self._options
        if not is_in_body():
            return await tool.on_invoke_tool(context, arguments)
        try:
            given = dict(json.loads(arguments or "{}"))
            if self._parameters:
                given = dict(self._parameters(**given))
        except TypeError, ValueError:  # The tool will not run, so there is nothing to undo.
            given = {}
            options = ToolOptions()
        stored = await record(
            partial(self._work, context, arguments),
            name=f"tool {tool.name}",
            key=context.tool_call_id or tool.name,
            options=options,
            is_final=lambda error: isinstance(error, AgentsException) or _is_final(error),
            arguments=given,
            context=context.context,
            interruptible=tool.timeout_seconds is not None,
        )
        has_class, result = from_json(stored)
        if has_class:
            return TypeAdapter(self._result_class).validate_json(result)
        return result

    async def _work(self, context: ToolContext[Any], arguments: str) -> str:
        result = await self._tool.on_invoke_tool(context, arguments)
        if type(result) is self._result_class:
            return to_json([True, to_json(result).decode()]).decode()
        if not self._tool.output_json_schema:
            result = _as_the_model_sees_it(result)
        return to_json([False, result]).decode()


class _Model(Model):
    """Runs an agent's model calls as steps, keyed by the input's length, which grows with each turn."""

    def __init__(self, agent: Agent[Any], adapter: _Adapter) -> None:
        self._agent = agent
        self._adapter = adapter

    @cached_property
    def _model(self) -> Model:
        model = self._agent.model
        return model if isinstance(model, Model) else self._adapter.provider.get_model(model)

    async def get_response(
        self,
        system_instructions: str | None,
        input: str | list[TResponseInputItem],
        *args: Any,
        **kwargs: Any,
    ) -> ModelResponse:
        async def request() -> ModelResponse:
            if self._adapter.output is None:
                return await self._model.get_response(system_instructions, input, *args, **kwargs)
            return await self._stream(system_instructions, input, *args, **kwargs)

        return await self._call(request, input)

    async def stream_response(
        self,
        system_instructions: str | None,
        input: str | list[TResponseInputItem],
        *args: Any,
        **kwargs: Any,
    ) -> AsyncIterator[TResponseStreamEvent]:
        if not is_in_body():
            async for event in self._model.stream_response(system_instructions, input, *args, **kwargs):
                yield event
            return
        whole = await self._call(partial(self._stream, system_instructions, input, *args, **kwargs), input)
        response = Response.model_construct(
            id=whole.response_id or "", output=whole.output, usage=whole.usage
        )
        deltas = list(_text_deltas(whole))
        for delta in deltas:
            yield delta
        yield ResponseCompletedEvent.model_construct(
            type="response.completed", response=response, sequence_number=len(deltas)
        )

    async def _call(
        self, request: Callable[[], Awaitable[ModelResponse]], given: str | list[TResponseInputItem]
    ) -> ModelResponse:
        if not is_in_body():
            return await request()

        async def work() -> str:
            response = await request()
            items = [each.to_dict(mode="json", warnings=False) for each in response.output]
            rest = _RESPONSE.dump_python(response, mode="json", exclude={"output"}, exclude_unset=True)
            return to_json([items, rest]).decode()

        name = f"model of {self._agent.name}"
        turn = 1 if isinstance(given, str) else len(given)
        stored = await record(
            work, name=name, key=turn, options=self._adapter.default, is_final=_is_final, interruptible=True
        )
        items, rest = from_json(stored)
        response = _RESPONSE.validate_python(rest | {"output": []})
        # Skip validation, as the OpenAI client does, to accept items that are newer than the client or that
        # lack a field.
        response.output = Response.model_construct(output=items).output
        return response

    async def _stream(self, *args: Any, **kwargs: Any) -> ModelResponse:
        """Stream a response, write its text to the output, and return the complete response."""
        response = None
        items = []
        async for event in self._model.stream_response(*args, **kwargs):
            if event.type == "response.output_text.delta" and self._adapter.output is not None:
                await write_token(self._adapter.output, event.delta)
            elif event.type == "response.output_item.done":
                items.append(event.item)
            elif event.type == "response.completed":
                response = event.response
        if response is None:
            raise ModelBehaviorError("the model's stream ended without a complete response")
        tokens = {} if response.usage is None else dict(response.usage)
        usage = Usage(requests=1, **{name: each for name, each in tokens.items() if hasattr(Usage(), name)})
        whole = ModelResponse(output=[], usage=usage, response_id=response.id)
        whole.output = response.output or items
        return whole


class _Server:
    """An MCP server whose tools are listed and called in steps."""

    def __init__(self, server: MCPServer, adapter: _Adapter) -> None:
        self._server = server
        self._adapter = adapter

    def __getattr__(self, name: str) -> object:
        return getattr(self._server, name)

    async def list_tools(self, *args: Any, **kwargs: Any) -> list[McpTool]:
        request = partial(self._server.list_tools, *args, **kwargs)
        name = f"tools of {self._server.name}"
        return await _recorded(
            request, _MCP_TOOLS, name=name, key=name, options=ToolOptions(), interruptible=True
        )

    async def call_tool(
        self, tool_name: str, arguments: dict[str, Any] | None, **kwargs: Any
    ) -> CallToolResult:
        # The framework does not pass the tool call's id, so the arguments identify the step instead.
        return await _recorded(
            partial(self._server.call_tool, tool_name, arguments, **kwargs),
            _MCP_RESULT,
            name=f"tool {tool_name}",
            key=(self._server.name, json.dumps(arguments, sort_keys=True)),
            options=self._adapter.tools.get(tool_name, ToolOptions()),
            arguments=arguments or {},
        )


async def _recorded[T](request: Callable[[], Awaitable[T]], kind: TypeAdapter[T], **step_options: Any) -> T:
    """Await `request`, as a step if in a workflow body. `step_options` are passed to `record`."""

    async def work() -> str:
        return kind.dump_json(await request(), by_alias=True, exclude_unset=True).decode()

    if not is_in_body():
        return await request()
    return kind.validate_json(await record(work, is_final=_is_final, **step_options))


def _text_deltas(response: ModelResponse) -> Iterator[ResponseTextDeltaEvent]:
    """Yield each text of a recorded response as one delta."""
    numbers = itertools.count()
    for output_index, item in enumerate(response.output):
        if item.type != "message":
            continue
        for content_index, part in enumerate(item.content):
            if part.type == "output_text" and part.text:
                yield ResponseTextDeltaEvent.model_construct(
                    type="response.output_text.delta",
                    delta=part.text,
                    item_id=item.id,
                    output_index=output_index,
                    content_index=content_index,
                    logprobs=[],
                    sequence_number=next(numbers),
                )


def _as_the_model_sees_it(result: object) -> object:
    """Return a tool's result as a JSON value. Any other object becomes its `str`, as the model sees it."""
    parts = result if isinstance(result, list) else [result]
    typed = [
        each for each in parts if isinstance(each, (ToolOutputText, ToolOutputImage, ToolOutputFileContent))
    ]
    if typed and len(typed) == len(parts):
        return [each.model_dump(exclude_none=True) for each in typed]
    with suppress(TypeError, ValueError):
        if repr(json.loads(json.dumps(result))) == repr(result):
            return result
    return str(result)


def _is_final(error: Exception) -> bool:
    if isinstance(error, openai.APIStatusError):
        return not is_transient(error.status_code)
    if isinstance(error, ModelBehaviorError):
        return any(mark in error.message for mark in _TRUNCATION_MARKS)
    return isinstance(error, UserError)
