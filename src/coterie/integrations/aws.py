"""AWS Lambda in both directions: its handlers as tasks, and a function of it as a `Pool`."""

from __future__ import annotations

import asyncio
import json
import os
from base64 import b64decode, b64encode
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from dataclasses import dataclass
from decimal import Decimal
from pkgutil import resolve_name
from typing import Any
from uuid import NAMESPACE_OID, uuid5

from ..errors import InvalidConfiguration, Outcome, Overloaded, RemoteError, Unavailable
from ..ports.pool import PoolGuarantees
from ..ports.system import SystemClock, SystemEntropy
from ..work.processes.remote import answer
from ..work.workflows.steps import running_step_key

__all__ = ["LambdaPool", "invoke", "pool_handler"]

_LONGEST_S = 900
"""How long Lambda lets a function run."""


@dataclass(frozen=True)
class _Context:
    """What Lambda gives a handler as its second argument."""

    function_name: str
    aws_request_id: str
    invoked_function_arn: str
    memory_limit_in_mb: str
    log_group_name: str
    _deadline: float
    function_version: str = "$LATEST"
    log_stream_name: str = "$LATEST"
    identity: None = None
    client_context: None = None

    def get_remaining_time_in_millis(self) -> int:
        return max(0, int(1000 * (self._deadline - SystemClock().monotonic())))


def invoke(handler: str, event: Any, *, timeout_s: float = _LONGEST_S) -> Any:
    """Call a Lambda handler such as `"orders.handler"` with an event, and return its answer. Both are JSON.

    Use it in a task with `process=True`. The module is imported at the first call, so only workers load it.
    The context counts down from `timeout_s`; the task's own `timeout_s` enforces that. Its `aws_request_id`
    is the same in each attempt of a run. Raises what the handler raises.
    """
    module, _, function = handler.replace("/", ".").rpartition(".")
    name, key = os.environ.get("AWS_LAMBDA_FUNCTION_NAME", module), running_step_key()
    region = os.environ.get("AWS_REGION", "local")
    context = _Context(
        function_name=name,
        aws_request_id=str(uuid5(NAMESPACE_OID, key or SystemEntropy().identifier())),
        invoked_function_arn=f"arn:aws:lambda:{region}:{0:012}:function:{name}",
        memory_limit_in_mb=os.environ.get("AWS_LAMBDA_FUNCTION_MEMORY_SIZE", "128"),
        log_group_name=f"/aws/lambda/{name}",
        _deadline=SystemClock().monotonic() + timeout_s,
    )
    result = resolve_name(f"{module}:{function}")(json.loads(json.dumps(event)), context)
    return json.loads(result if isinstance(result, bytes) else json.dumps(result, default=_number))


def _number(value: object) -> float:
    if not isinstance(value, Decimal):  # Lambda takes those, since DynamoDB returns them.
        raise TypeError(f"the handler has returned a {type(value).__name__}, which is not JSON")
    return float(value)


def pool_handler(event: str, _context: object) -> str:
    """Answer a call of the pool. Make this the handler of the function that `lambda://FUNCTION` names."""
    return b64encode(answer(b64decode(event))).decode()


class LambdaPool:
    """`lambda://FUNCTION`. The region, the endpoint and the credentials are found as by AWS's other tools."""

    guarantees: PoolGuarantees = PoolGuarantees(stops_calls=False, isolates_calls=True, max_bytes=4_500_000)

    def __init__(self, url: str, size: int) -> None:
        import boto3
        from botocore import config, exceptions

        self._errors: Any = exceptions
        self._function = url.removeprefix("lambda://")
        # A call that is cancelled keeps its thread until the function ends.
        options = config.Config(
            retries={"total_max_attempts": 1}, read_timeout=_LONGEST_S + 10, max_pool_connections=4 * size
        )
        try:
            self._client = boto3.client("lambda", config=options)
        except exceptions.BotoCoreError as error:
            raise InvalidConfiguration(f"{url}: {error}", hint="set AWS_DEFAULT_REGION") from error
        self._threads = ThreadPoolExecutor(4 * size, "coterie-lambda")

    async def run(self, request: bytes) -> bytes:
        # In a context of its own, or a step that is cancelled would wait for the thread.
        return await asyncio.wrap_future(Context().run(self._threads.submit, self._invoke, request))

    def _invoke(self, request: bytes) -> bytes:
        errors, name = self._errors, f"the Lambda function {self._function}"
        try:
            reply = self._client.invoke(FunctionName=self._function, Payload=b'"%s"' % b64encode(request))
            payload: bytes = reply["Payload"].read()
        except errors.ClientError as error:
            status = error.response["ResponseMetadata"]["HTTPStatusCode"]
            kind = Overloaded if status == 429 else Unavailable if status in {500, 503, 504} else RemoteError
            raise kind(f"{name}: {error}") from error
        except (errors.ConnectionError, errors.HTTPClientError) as error:
            outcome = Outcome.NOT_APPLIED if isinstance(error, errors.ConnectionError) else Outcome.UNKNOWN
            raise Unavailable(f"{name} does not answer: {error}", outcome=outcome) from error
        except errors.BotoCoreError as error:
            raise RemoteError(f"{name}: {error}") from error
        if "FunctionError" in reply or not payload.startswith(b'"'):
            hint = f"its handler must be {__name__}.pool_handler"
            raise RemoteError(f"{name} has failed: {payload[:500]!r}", hint=hint, outcome=Outcome.UNKNOWN)
        return b64decode(payload[1:-1])

    async def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)
        self._client.close()
