"""A local model provider that speaks OpenAI's Chat Completions and Responses, and Anthropic's Messages.

Its model first calls the tool `refund`, and then answers with that tool's result.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web

Json = dict[str, Any]
RECEIPT = "receipt-7"
WORDS = ["Done: ", RECEIPT]
ANSWER = "".join(WORDS)
ARGUMENTS = '{"order": "a"}'


@dataclass
class Provider:
    url: str = ""
    requests: list[str] = field(default_factory=list)
    """For each request, "answer" if it held the tool's result, and otherwise "call"."""
    refusals: list[int] = field(default_factory=list)
    """The HTTP statuses with which the next requests for the answer fail."""
    truncates: bool = False
    """Whether the model reaches its token limit before it says anything."""

    async def handle(self, request: web.BaseRequest) -> web.Response:
        reply = await self._reply_to(request)
        reply.force_close()  # LangChain caches its clients, so their connections would outlive the test.
        return reply

    async def _reply_to(self, request: web.BaseRequest) -> web.Response:
        turn = "answer" if RECEIPT in await request.text() else "call"
        self.requests.append(turn)
        if turn == "answer" and self.refusals:
            error = {"type": "error", "error": {"type": "error", "message": "the provider refuses"}}
            return web.json_response(error, status=self.refusals.pop(0))
        if self.truncates:
            turn = "truncated"
        respond, stream = FORMATS[request.path]
        if not (await request.json()).get("stream"):
            return web.json_response(respond(turn))
        text = ""
        for event in stream(respond(turn)):
            if "type" in event:
                text += f"event: {event['type']}\n"
            text += f"data: {json.dumps(event)}\n\n"
        return web.Response(text=text, content_type="text/event-stream")


def completion(turn: str) -> Json:
    message: Json = {"role": "assistant", "content": None}
    if turn == "answer":
        message["content"] = ANSWER
    if turn == "call":
        function = {"name": "refund", "arguments": ARGUMENTS}
        message["tool_calls"] = [{"index": 0, "id": "call_1", "type": "function", "function": function}]
    reason = {"call": "tool_calls", "answer": "stop", "truncated": "length"}[turn]
    choice = {"index": 0, "message": message, "finish_reason": reason}
    return {"id": turn, "object": "chat.completion", "created": 1, "model": "small", "choices": [choice]}


def completion_events(whole: Json) -> Iterator[Json]:
    def chunk(delta: Json, reason: str | None = None) -> Json:
        choices = [{"index": 0, "delta": delta, "finish_reason": reason}]
        return whole | {"object": "chat.completion.chunk", "choices": choices}

    [choice] = whole["choices"]
    yield chunk(choice["message"] | {"content": None})
    if choice["message"]["content"]:
        for word in WORDS:
            yield chunk({"content": word})
    yield chunk({}, choice["finish_reason"])


def response(turn: str) -> Json:
    whole = {"id": f"resp_{turn}", "object": "response", "created_at": 1, "model": "small", "output": []}
    if turn == "truncated":
        return whole | {"status": "incomplete", "incomplete_details": {"reason": "max_output_tokens"}}
    item: Json = {"id": f"item_{turn}", "status": "completed"}
    if turn == "call":
        item |= {"type": "function_call", "call_id": "call_1", "name": "refund", "arguments": ARGUMENTS}
    else:
        text = {"type": "output_text", "text": ANSWER, "annotations": []}
        item |= {"type": "message", "role": "assistant", "content": [text]}
    return whole | {"status": "completed", "output": [item]}


def response_events(whole: Json) -> Iterator[Json]:
    yield {"type": "response.created", "response": whole | {"status": "in_progress", "output": []}}
    for item in whole["output"]:
        place = {"output_index": 0, "content_index": 0, "item_id": item["id"]}
        if item["type"] == "message":
            yield place | {"type": "response.output_item.added", "item": item | {"content": []}}
            for word in WORDS:
                yield place | {"type": "response.output_text.delta", "delta": word}
        else:
            yield place | {"type": "response.output_item.added", "item": item | {"arguments": ""}}
            yield place | {"type": "response.function_call_arguments.delta", "delta": ARGUMENTS}
        yield place | {"type": "response.output_item.done", "item": item}
    yield {"type": f"response.{whole['status']}", "response": whole}


def message(turn: str) -> Json:
    call = {"type": "tool_use", "id": "call_1", "name": "refund", "input": json.loads(ARGUMENTS)}
    return {
        "id": f"msg_{turn}",
        "type": "message",
        "role": "assistant",
        "model": "small",
        "content": {"call": [call], "answer": [{"type": "text", "text": ANSWER}], "truncated": []}[turn],
        "stop_reason": {"call": "tool_use", "answer": "end_turn", "truncated": "max_tokens"}[turn],
        "usage": {"input_tokens": 1, "output_tokens": 1},
    }


def message_events(whole: Json) -> Iterator[Json]:
    yield {"type": "message_start", "message": whole | {"content": [], "stop_reason": None}}
    for block in whole["content"]:
        if block["type"] == "text":
            empty = block | {"text": ""}
            deltas = [{"type": "text_delta", "text": word} for word in WORDS]
        else:
            empty = block | {"input": {}}
            deltas = [{"type": "input_json_delta", "partial_json": ARGUMENTS}]
        yield {"type": "content_block_start", "index": 0, "content_block": empty}
        for delta in deltas:
            yield {"type": "content_block_delta", "index": 0, "delta": delta}
        yield {"type": "content_block_stop", "index": 0}
    yield {"type": "message_delta", "delta": {"stop_reason": whole["stop_reason"]}, "usage": whole["usage"]}
    yield {"type": "message_stop"}


FORMATS = {
    "/chat/completions": (completion, completion_events),
    "/responses": (response, response_events),
    "/v1/messages": (message, message_events),
}
