"""Runs handlers that were written for AWS Lambda as tasks."""

import json
import os
import sys
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from pkgutil import resolve_name
from typing import Any
from uuid import NAMESPACE_OID, uuid5

from coterie._core.ranges import in_seconds
from coterie._core.system.clock import SystemClock
from coterie._core.system.entropy import SystemEntropy
from coterie._core.tasks.steps import running_step_key

__all__ = ["invoke"]

_LONGEST_S = 900
"""Lambda's maximum run time for a function, in seconds."""


@dataclass(frozen=True)
class _Identity:
    """The caller's identity in Amazon Cognito. Lambda also passes an empty one if there is none."""

    cognito_identity_id: None = None
    cognito_identity_pool_id: None = None


@dataclass(frozen=True)
class _Context:
    """The context object that Lambda passes to a handler as its second argument."""

    function_name: str
    aws_request_id: str
    invoked_function_arn: str
    memory_limit_in_mb: str
    log_group_name: str
    _deadline: float
    function_version: str = "$LATEST"
    log_stream_name: str = "$LATEST"
    identity: _Identity = _Identity()
    client_context: None = None
    tenant_id: None = None

    def get_remaining_time_in_millis(self) -> int:
        return max(0, int(1000 * (self._deadline - SystemClock().monotonic())))

    def log(self, msg: object) -> None:
        sys.stdout.write(str(msg))

    def w3c(self) -> dict[str, str]:
        return {}  # Lambda takes the trace headers from the client context, and there is none.


def invoke(handler: str, event: Any, *, timeout_s: float | timedelta = _LONGEST_S) -> Any:
    """Call a Lambda handler such as `"orders.handler"` with an event, and return its result. Both are JSON.

    Use it in a task with `process=True`. The module is imported at the first call, so only workers load it.
    The context counts down from `timeout_s`; the task's own `timeout_s` enforces that. Its `aws_request_id`
    is the same in each attempt of a run. Raises what the handler raises.
    """
    timeout_s = in_seconds(timeout_s)
    module, _, function = handler.replace("/", ".").rpartition(".")
    name = os.environ.get("AWS_LAMBDA_FUNCTION_NAME", module)
    key = running_step_key()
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
    if not isinstance(value, Decimal):  # Lambda accepts decimals, because DynamoDB returns them.
        raise TypeError(f"the handler returned a {type(value).__name__}, which is not JSON serializable")
    return float(value)
