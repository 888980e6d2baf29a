"""The adapter for LangChain's `create_agent`. A LangGraph graph of your own needs only `inline_threads`."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, get_args

from langchain.agents.middleware import AgentMiddleware, ModelRequest, ModelResponse, ToolCallRequest
from langchain.agents.structured_output import StructuredOutputError
from langchain_core.exceptions import ModelError
from langchain_core.messages import BaseMessage, ToolMessage, message_to_dict, messages_from_dict
from langchain_core.runnables import RunnableConfig, RunnableLambda
from langchain_core.tools import BaseTool
from langgraph.config import get_config
from langgraph.errors import GraphBubbleUp
from langgraph.types import Command
from pydantic import BaseModel, TypeAdapter, ValidationError
from pydantic_core import PydanticSerializationError, from_json, to_json

from coterie import Output, Retry
from coterie._core.replay.body import is_in_body
from coterie._core.replay.event_loop import inline_threads
from coterie.errors import FinalError, InvalidArgument

from .steps import ToolOptions, is_transient, record, warn_of_unknown_tools, write_token

__all__ = ["CoterieMiddleware", "inline_threads"]

type _Request = ModelRequest[Any]
type _Response = ModelResponse[Any]
type _ModelHandler = Callable[[_Request], Awaitable[_Response]]
type _ToolResult = ToolMessage | Command[Any]

_TRUNCATION_ERRORS = frozenset({"ContentFilterFinishReasonError", "LengthFinishReasonError"})
"""The class names of OpenAI's errors for a truncated response. That package may not be installed."""


class CoterieMiddleware(AgentMiddleware[Any, Any]):
    """Makes each call to a model or a tool a step, while the agent runs in the body of a workflow.

        agent = create_agent("openai:gpt-5", tools=[refund], middleware=[CoterieMiddleware()])

    Put it last in `middleware`, and await `agent.ainvoke` inside `with inline_threads()`. Outside of a
    workflow body, the agent runs as usual.

    Args:
        output: Receives the model's text as it arrives.
        tools: The options of tools, by name.
        retry: How a failed model call is retried.
    """

    def __init__(
        self,
        *,
        output: Output[str] | None = None,
        tools: Mapping[str, ToolOptions] = {},
        retry: Retry | None = None,
    ) -> None:
        super().__init__()
        self._output = output
        self._tool_options = tools
        self._model_options = ToolOptions(retry=retry)

    def wrap_model_call(self, request: _Request, handler: Callable[[_Request], _Response]) -> _Response:
        """Allow a blocking model call only outside of a workflow body."""
        _refuse_blocking_call()
        return handler(request)

    def wrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], _ToolResult]
    ) -> _ToolResult:
        """Allow a blocking tool call only outside of a workflow body."""
        _refuse_blocking_call()
        return handler(request)

    async def awrap_model_call(self, request: _Request, handler: _ModelHandler) -> _Response:
        """Call the model in a step, keyed by the number of messages, which grows with each turn."""
        config = get_config()
        if not is_in_body():
            return await self._call_model(request, handler, config)

        async def work() -> str:
            return _dump_response(await self._call_model(request, handler, config))

        names = [tool.name for tool in request.tools if isinstance(tool, BaseTool)]
        warn_of_unknown_tools(self._tool_options, names)
        metadata = config["metadata"]
        stored = await record(
            work,
            name=f"model of {metadata.get('lc_agent_name', 'agent')}",
            key=len(request.state["messages"]),
            options=self._model_options,
            is_final=_is_final,
            interruptible=True,
        )
        return _load_response(stored, request)

    async def awrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Awaitable[_ToolResult]]
    ) -> _ToolResult:
        """Call a tool in a step, keyed by the id that the model gave to the call."""
        if not is_in_body():
            return await handler(request)
        name = request.tool_call["name"]

        async def work() -> str:
            try:
                return to_json(_tagged(await handler(request))).decode()
            except GraphBubbleUp as error:
                raise FinalError(
                    f"the tool {name!r} runs in a step, so it cannot interrupt its graph",
                    hint="use HumanInTheLoopMiddleware, or call interrupt in a node",
                ) from error

        options = self._tool_options.get(name, ToolOptions())
        arguments: Mapping[str, object] = {}
        if options.undo is not None:
            try:
                arguments = _typed_arguments(request)
            except ValidationError:  # The tool will not run, so there is nothing to undo.
                options = ToolOptions()
        stored = await record(
            work,
            name=f"tool {name}",
            key=request.tool_call["id"] or name,
            options=options,
            is_final=_is_final,
            arguments=arguments,
            context=request.runtime.context,
        )
        result: _ToolResult = _untagged(*from_json(stored))
        return result

    async def _call_model(
        self, request: _Request, handler: _ModelHandler, config: RunnableConfig
    ) -> _Response:
        """Call the model with the graph's `config`, which a step does not inherit from the body."""
        responses: list[_Response] = []

        async def call_model(_: None) -> None:
            responses.append(await handler(request))

        runnable: RunnableLambda[None, None] = RunnableLambda(call_model)
        if self._output is None:
            await runnable.ainvoke(None, config)
        else:
            async for event in runnable.astream_events(None, config):
                if event["event"] == "on_chat_model_stream":
                    await write_token(self._output, str(event["data"]["chunk"].text))
        return responses[0]


def _refuse_blocking_call() -> None:
    if is_in_body():
        raise InvalidArgument(
            "agent.invoke cannot record its calls in a workflow", hint="write await agent.ainvoke(...)"
        )


def _typed_arguments(request: ToolCallRequest) -> Mapping[str, object]:
    """Return the model's arguments, converted to the types that the tool declares."""
    arguments = request.tool_call["args"]
    if request.tool is not None:
        schema = request.tool.tool_call_schema
        if isinstance(schema, type) and issubclass(schema, BaseModel):
            return dict(schema.model_validate(arguments))
    return arguments


def _dump_response(response: _Response) -> str:
    structured = response.structured_response
    text = to_json(structured, round_trip=True).decode()
    return to_json([_tagged(response.result), type(structured).__name__, text]).decode()


def _load_response(stored: str, request: _Request) -> _Response:
    """Rebuild a response. The class of a structured response comes from the request, never from an import."""
    messages, class_name, text = from_json(stored)
    structured = from_json(text)
    if structured is not None and request.response_format is not None:
        schema: Any = request.response_format.schema
        schema = next((each for each in get_args(schema) if each.__name__ == class_name), schema)
        if not isinstance(schema, dict):
            structured = TypeAdapter(schema).validate_json(text, by_name=True)
    return ModelResponse(result=_untagged(*messages), structured_response=structured)


def _tagged(value: object) -> tuple[str, object]:
    """Convert messages and commands to JSON data, as pairs of a type tag and a value.

    LangGraph's own serializer is avoided, because it imports any class that the stored data names.
    """
    if isinstance(value, BaseMessage):
        return "message", message_to_dict(value)
    if isinstance(value, Command):
        return "command", _tagged({"graph": value.graph, "update": value.update, "goto": value.goto})
    if isinstance(value, dict):
        return "dict", [_tagged(pair) for pair in value.items()]
    if type(value) is list or type(value) is tuple:
        return type(value).__name__, [_tagged(each) for each in value]
    if value is None or type(value) in {bool, int, float, str}:
        return "scalar", value
    raise FinalError(
        f"a tool's Command contains a {type(value).__name__}, which cannot be stored",
        hint="put only messages and JSON values into it",
    )


def _untagged(tag: str, data: Any) -> Any:
    """Rebuild a message, a command or a plain value from the type tag and the data of `_tagged`."""
    if tag == "scalar":
        return data
    if tag == "message":
        return messages_from_dict([data])[0]
    if tag == "command":
        return Command(**_untagged(*data))
    container = {"dict": dict, "list": list, "tuple": tuple}[tag]
    return container(_untagged(*each) for each in data)


def _is_final(error: Exception) -> bool:
    status = getattr(error, "status_code", None)
    if isinstance(status, int) and status >= 400:  # An error in the middle of a stream has the status 200.
        return not is_transient(status)
    if isinstance(error, ModelError):
        return not error.is_retryable
    if type(error).__name__ in _TRUNCATION_ERRORS:
        return True
    return isinstance(error, (StructuredOutputError, ValidationError, PydanticSerializationError))
