"""The checks of `coterie doctor` for failing calls, fallbacks, overload and open circuit breakers."""

from collections import defaultdict

from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.kernel.runtime import Runtime
from coterie._ops.admin.text import listed
from coterie._ops.doctor.checks import ENGINE_DOWN, DoctorCheck, DoctorChecks, Finding
from coterie._ops.doctor.diagnosis import Facts

from ..outcomes import OUTAGE_LOGGER
from ..resilience.events import PolicyEvent, PolicyEventKind

TROUBLE = NodeRequest[None, list[PolicyEvent]]("policy trouble")

_CAUSES_OF_FAILED_CALLS = (
    *ENGINE_DOWN, "engine_was_away", "engine_slow", "node_silent", "partition", "node_flapping",
    "link_flapping", "node_slow",
)  # fmt: skip

CHECKS = DoctorChecks({
    "calls_failing": DoctorCheck(
        "warning", "services", "coterie logs errors TARGET",
        "Their callers get an error that the app does not declare, or a timeout. The command shows the "
        "line that raised or was waiting.",
        causes=(*_CAUSES_OF_FAILED_CALLS, "crash_loop", "node_dead", "node_restarted"),
        failures=("method", "calls to"), is_noisy=True, logger=OUTAGE_LOGGER,
    ),
    "falling_back": DoctorCheck(
        "warning", "services", "coterie logs errors TARGET",
        "Their fallback responded, so callers see no error, but get stale or substitute data. Check their "
        "dependencies.",
        causes=_CAUSES_OF_FAILED_CALLS, failures=("fallback", "calls with a fallback to"), is_noisy=True,
    ),
    "retry_budget": DoctorCheck(
        "warning", "services", "coterie status TARGET",
        "So many calls failed in the last 5 minutes that some were not retried, and their callers got the "
        "error.",
        causes=(*_CAUSES_OF_FAILED_CALLS, "calls_failing"),
    ),
    "overload": DoctorCheck(
        "warning", "services", "coterie status TARGET",
        "In the last 5 minutes, callers had to try another node or got an error. Add nodes, or raise the "
        "limit if the service has one. If its calls are slow without load too, raise their timeout.",
        causes=(*_CAUSES_OF_FAILED_CALLS, "calls_failing"),
    ),
    "breaker_open": DoctorCheck(
        "healing", "services", "coterie services breakers TARGET",
        "Calls go to other nodes or fail at once. The breaker closes when trial calls succeed.",
        causes=(*_CAUSES_OF_FAILED_CALLS, "calls_failing"),
    ),
})  # fmt: skip


async def policy_findings(runtime: Runtime, facts: Facts) -> list[Finding]:
    """Ask the nodes for their open breakers, spent retry budgets and shed calls."""
    answers = await TROUBLE.ask_all(runtime, None, members=facts.nodes)
    addresses = {"", *(member.address for member in facts.members)}  # Breakers of dead nodes never close.
    found = []
    for kind, check, summary in (
        (PolicyEventKind.BUDGET_SPENT, "retry_budget", "Calls to {} used up their retry budget on {}"),
        (PolicyEventKind.SHED, "overload", "Calls to {} were rejected because of overload on {}"),
        (PolicyEventKind.OPEN, "breaker_open", "The circuit breaker for {} is open on {}"),
    ):
        nodes = defaultdict[str, set[str]](set)
        for member, events in answers.answered.items():
            for event in events:
                if event.kind is kind and event.target in addresses:
                    nodes[event.name].add(member.name)
        found += [
            CHECKS.finding(check, summary.format(name, listed(nodes[name])), name) for name in sorted(nodes)
        ]
    return found
