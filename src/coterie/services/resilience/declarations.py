"""How an app declares shared rate limits, and follows its policies."""

from __future__ import annotations

from typing import TypeVar

from coterie._core.kernel.declarations import Declarations, checked_name
from .events import Listener
from .block import PolicyListener
from coterie._core.kernel.rate import Rate
from .shared_rate import RateLimit, WhenUnsure

__all__ = ["LimitDeclarations"]

L = TypeVar("L", bound="Listener")


class LimitDeclarations(Declarations):
    """The methods of an app for shared rate limits and for listening to policies."""

    def rate_limit(
        self,
        name: str,
        *,
        rate: float,
        per: float = 1.0,
        burst: int | None = None,
        when_unsure: WhenUnsure = "open",
    ) -> RateLimit:
        """Declare a rate limit of the whole cluster: `rate` units per `per` seconds for each key.

        `burst` units may be taken at once. `when_unsure` says what happens while the engine does not answer:
        `open` lets everything through, `closed` nothing.
        """
        allowed = Rate(rate=rate, per=per, burst=max(1, round(rate)) if burst is None else burst)
        return self.declare(
            "rate limit",
            RateLimit(checked_name("a rate limit", name), allowed, when_unsure=when_unsure),
        )

    def on_policy(self, listener: L) -> L:
        """Call `listener(event)` for each event of the policies of this app's clients, on every node.

        The listener runs in the middle of a call, so it must be quick; what it raises is logged. Each attempt
        is an event as well, so calls cost a little more once there is a listener.
        """
        self.observe(PolicyListener(listener))
        return listener
