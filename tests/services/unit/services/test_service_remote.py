"""An endpoint that was chosen and not called after all is left for the next call."""

import asyncio
from typing import Any, cast

import pytest

from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.system import SystemEntropy
from coterie.errors import Outcome, Unavailable
from coterie.services.calling.plans import MethodPlan
from coterie.services.calling.remote import PendingCall, Remote
from coterie.services.calling.routing import Router
from coterie.services.directory import ServiceEndpoint
from coterie.services.resilience import Breaker, Policy
from coterie.services.spec import describe

pytestmark = pytest.mark.ci


class Reader:
    async def read(self) -> int:
        return 1


class Fixed:
    """A directory in which nothing changes."""

    def __init__(self, names: str) -> None:
        self.serving = {"Reader": [ServiceEndpoint(f"node-{name}", name) for name in names]}

    async def wait_changed(self) -> None:
        await asyncio.Event().wait()


def calling(names: str) -> tuple[Remote, MethodPlan, list[Breaker]]:
    """Return what calls endpoints of these names. All have failed, and may be tried again by now."""
    directory = Fixed(names)
    policy = Policy()
    router = Router(policy.breaker)
    router.update(directory.serving["Reader"], 0.0)
    breakers = [cast("Breaker", router._peers[name].breaker) for name in names]
    for breaker in breakers:
        breaker._open(0.0, 0.001)
    plan = MethodPlan(describe(Reader).methods["read"], policy, router)
    remote = Remote(
        "Reader",
        directory=cast("Any", directory),
        channels=cast("Any", None),
        errors=ErrorRegistry(),
        entropy=SystemEntropy(),
    )
    return remote, plan, breakers


async def test_nodes_that_are_too_few_for_a_quorum_are_not_probed() -> None:
    remote, plan, breakers = calling("ab")
    now = asyncio.get_running_loop().time()
    for _ in range(10):
        with pytest.raises(Unavailable, match="2 nodes offer Reader, but the quorum requires 3") as raised:
            await remote.several(
                PendingCall(plan, "Reader.read", b"", None, deadline=now + 1, until=now, key=None), 3
            )
        assert raised.value.outcome is Outcome.NOT_APPLIED
    assert all(breaker.would_admit(now) for breaker in breakers)
