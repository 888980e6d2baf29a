"""`coterie services policies`: what the calls of each method survive, and where that comes from."""

from __future__ import annotations

from typing import Any

import msgspec

from ..calls.resilience import AdaptiveLimitConfig
from ..calls.services import Sourced
from ..gateway.admin.services import Applied, policies_of, policy_text
from .generator import Program, command
from .options import as_json
from .output import print_json, print_table

__all__ = ["policies"]


@command("services policies", (as_json,))
def policies(program: Program, method: str | None = None) -> None:
    """Show the policy under which each method is called, or each value for one METHOD.

    In code the nearest policy counts: that of the method, the service, the app, or the default one. Then
    coterie.toml replaces single values. A client with a policy of its own has lines of its own. After the
    policy come a node's limits for the service and for the method, and the method's priority.

    Examples:
        coterie services policies examples/shop.py
        coterie services policies shop:app Shop.buy
        coterie services policies shop:app --json
    """
    found = policies_of(program.app, program.config, method)
    if program.json:
        print_json({name: _as_json(each) for name, each in found.items()})
    elif method in found:
        rows = [(name, policy_text(value), source) for name, value, source in found[method].values()]
        print_table(("value", "is", "from"), rows)
    else:
        columns = ("method", "idempotent", "timeout s", "attempts", "hedged", "breaker", "limit")
        lines = [_row(name, each) for name, each in found.items()]
        print_table((*columns, "service at a node", "method at a node", "priority", "from"), lines)


def _row(name: str, shown: Applied) -> tuple[str, ...]:
    policy, idempotent = shown.policy.value, shown.method.idempotent
    return (
        name,
        "yes" if idempotent else "no",
        policy_text(policy.timeout_s),
        policy_text(policy.retry and policy.retry.attempts),
        f"p{policy.hedge.quantile * 100:g}" if policy.hedge and idempotent else "off",
        f"{policy.breaker.error_ratio:.0%}" if policy.breaker else "off",
        _limit(policy.limit),
        _limit(shown.at_a_node.value.limit),
        _limit(shown.of_method.value.limit),
        str(shown.of_method.value.priority),
        ", ".join(dict.fromkeys(source for _, _, source in shown.values())),
    )


def _as_json(shown: Applied) -> dict[str, Any]:
    service, method = shown.at_a_node, shown.of_method
    return {
        "idempotent": shown.method.idempotent,
        "priority": method.value.priority,
        "limit_at_a_node": msgspec.to_builtins(service.value.limit),
        "policy": _fields(shown.policy),
        "admission": {"service": _fields(service), "method": _fields(method)},
    }


def _fields(found: Sourced[Any]) -> dict[str, Any]:
    return {
        name: {"value": msgspec.to_builtins(value, enc_hook=str), "source": source}
        for name, value, source in found.fields()
    }


def _limit(limit: int | AdaptiveLimitConfig | None) -> str:
    return "adaptive" if isinstance(limit, AdaptiveLimitConfig) else policy_text(limit)
