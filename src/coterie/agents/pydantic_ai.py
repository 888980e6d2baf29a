"""The adapter for pydantic-ai, built on that library's public base classes for durable engines."""

from collections.abc import AsyncIterable, AsyncIterator, Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, ClassVar, cast

from pydantic_ai import AgentRunResult, RunContext
from pydantic_ai._utils import disable_threads  # The only private import; its Temporal adapter uses it too.
from pydantic_ai.agent import EventStreamHandler
from pydantic_ai.capabilities import WrapRunHandler
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    DurableOperation,
    DurableOperationBackend,
    DynamicToolsetCallToolParams,
    EventStreamHandlerId,
    JournalOperationNamer,
    ModelRequestParams,
    ToolsetCallToolId,
    ToolsetCallToolParams,
    durable_unit_scope,
    is_non_retryable,
)
from pydantic_ai.exceptions import ModelHTTPError, UserError
from pydantic_ai.messages import AgentStreamEvent, PartDeltaEvent, PartStartEvent, TextPart, TextPartDelta
from pydantic_ai.models import Model
from pydantic_ai.tools import AgentDepsT
from pydantic_core import PydanticSerializationError, from_json, to_json

from coterie import Output, Retry
from coterie._core.replay.body import is_in_body

from .steps import ToolOptions, is_transient, record, warn_of_unknown_tools, write_token

__all__ = ["CoterieDurability"]


class CoterieDurability(BaseDurabilityCapability[AgentDepsT]):
    """Makes each call to a model or a tool a step, while the agent runs in the body of a workflow.

        agent = Agent("openai:gpt-5", name="support", tools=[refund], capabilities=[CoterieDurability()])

    Outside of a workflow body, the agent runs as usual. `models`, `event_stream_handler` and `name` have the
    same meaning as in every pydantic-ai durability capability.

    Args:
        output: Receives the model's text as it arrives.
        tools: The options of tools, by name.
        retry: How a failed model call is retried.
    """

    engine_spec: ClassVar[DurabilityEngineSpec] = DurabilityEngineSpec(
        engine_name="Coterie",
        durable_unit_noun="step",
        durable_container_noun="workflow",
        codec=JSON_CODEC,
        # A workflow body must not open connections, so each step opens its own.
        toolset_lifecycles={
            "function": "enter-outside-durable",
            "mcp": "enter-outside-durable",
            "dynamic": "enter-never",
        },
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
        thread_wakeable_loop=False,
    )

    def __init__(
        self,
        *,
        output: Output[str] | None = None,
        tools: Mapping[str, ToolOptions] = {},
        retry: Retry | None = None,
        models: Mapping[str, Model] | None = None,
        event_stream_handler: EventStreamHandler[AgentDepsT] | None = None,
        name: str | None = None,
    ) -> None:
        handler = event_stream_handler
        if output is not None:
            handler = _writing_to(output, event_stream_handler)
        super().__init__(models=models, event_stream_handler=handler, name=name)
        self._tools = tools
        self._retry = retry
        self._wants_events = event_stream_handler is not None

    @property
    def in_durable_context(self) -> bool:
        """Whether the calling code is the body of a workflow."""
        return is_in_body()

    async def wrap_run(self, ctx: RunContext[AgentDepsT], *, handler: WrapRunHandler) -> AgentRunResult[Any]:
        """Run plain functions, such as dynamic instructions, inline: a workflow body cannot use threads."""
        with disable_threads() if is_in_body() else nullcontext():
            return await super().wrap_run(ctx, handler=handler)

    def get_durable_operation_backend(self) -> DurableOperationBackend[Any]:
        """Return the backend that runs the agent's operations as steps."""
        namer = JournalOperationNamer(self.name, default_model_id=self.default_model_id or "default")
        return _Backend(namer, self._tools, ToolOptions(retry=self._retry), self._wants_events)


@dataclass
class _Backend(DurableOperationBackend[Mapping[str, object]]):
    namer: JournalOperationNamer
    tools: Mapping[str, ToolOptions]
    default: ToolOptions
    wants_events: bool

    def bind[Params, Wire, Result](
        self, operation: DurableOperation[Params, Wire, Result]
    ) -> _Step[Params, Wire, Result]:
        return _Step(operation, self)

    def config_for_tool(self, operation: object, *, tool: object, tool_name: str) -> Mapping[str, object]:
        return {}

    def registrations(self) -> Sequence[Callable[..., object]]:
        return ()


@dataclass
class _Step[Params, Wire, Result]:
    """Runs one kind of agent operation, such as a model request, as a step."""

    operation: DurableOperation[Params, Wire, Result]
    backend: _Backend

    async def __call__(self, params: Params, *, config: object = None) -> Result:
        operation = self.operation
        backend = self.backend
        if isinstance(operation.operation_id, EventStreamHandlerId) and not backend.wants_events:
            return cast("Result", None)  # Only the model's text is needed, so avoid a step per event.
        label = None
        if operation.invocation_label is not None:
            label = operation.invocation_label(params)
        name = backend.namer.invocation_name(operation.operation_id, label=label).operation_name

        async def work() -> str:
            with durable_unit_scope():
                result = await operation.handler(params)
                try:
                    return to_json(operation.result_codec.dump(result)).decode()
                except (PydanticSerializationError, TypeError, ValueError) as error:
                    why = (
                        f"the result of {name} cannot be stored: {error}. Return what pydantic can serialize"
                    )
                    raise UserError(why) from error

        key: str | int = name
        deps: object = None
        options = backend.default
        arguments = {}
        if isinstance(params, ModelRequestParams):
            key = params.run_context.run_step
            warn_of_unknown_tools(backend.tools, params.model_request_parameters.tool_defs)
        elif isinstance(params, (ToolsetCallToolParams, DynamicToolsetCallToolParams)):
            key = params.ctx.tool_call_id or name
            options = ToolOptions()
            deps = params.ctx.deps
            # This is a real tool call, not just argument validation.
            if isinstance(operation.operation_id, ToolsetCallToolId):
                options = backend.tools.get(params.name, options)
                arguments = params.tool_args
        stored = await record(
            work,
            name=name,
            key=key,
            options=options,
            is_final=_is_final,
            arguments=arguments,
            context=deps,
            interruptible=operation.config_role == "model",
        )
        return operation.result_codec.load(from_json(stored))


def _is_final(error: Exception) -> bool:
    return is_non_retryable(error) or (
        isinstance(error, ModelHTTPError) and not is_transient(error.status_code)
    )


def _writing_to(output: Output[str], handler: EventStreamHandler[Any] | None) -> EventStreamHandler[Any]:
    """Return a handler that writes the model's text to `output`, and passes all events on to `handler`."""

    async def written(events: AsyncIterable[AgentStreamEvent]) -> AsyncIterator[AgentStreamEvent]:
        async for event in events:
            if isinstance(event, PartStartEvent) and isinstance(event.part, TextPart):
                await write_token(output, event.part.content)
            elif isinstance(event, PartDeltaEvent) and isinstance(event.delta, TextPartDelta):
                await write_token(output, event.delta.content_delta)
            yield event

    async def handle(context: RunContext[Any], events: AsyncIterable[AgentStreamEvent]) -> None:
        stream = written(events)
        if handler is not None:
            await handler(context, stream)
        async for _ in stream:
            pass

    return handle
