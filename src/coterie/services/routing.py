"""Which endpoint gets the next call, and what its end says about the endpoint. No I/O: time and chance are
inputs.

A `Router` joins the decisions of `resilience`. It leaves out endpoints that are suspected to be dead,
and those whose breaker is open. Of the others it chooses the one that is expected to answer first
(a `Balancer` over `Loads`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Sequence

from coterie._core.telemetry.red import Reading

from .directory import ServiceEndpoint
from .resilience import (
    Balancer,
    BalancerTarget,
    Breaker,
    BreakerConfig,
    BreakerState,
    Loads,
    PolicyEventKind,
    PowerOfTwo,
)
from .resilience.balance import Load

__all__ = ["Peer", "Router"]

_POLL_S = 0.01
"""The latency of quick calls that succeed is measured once in this time; the others are only counted."""
_MIN_S, _REFUSED_S = 0.005, 1.0
"""An endpoint that refuses a call counts as twice as slow as before, within these bounds."""
_PANIC = 0.3
"""If fewer endpoints than this part are unsuspected, all get calls: the fault may be on this side."""


class Peer:
    """One endpoint, as its callers in this process know it.

    A call adds 1 to `load.pending` when it begins, and removes it at its end. A call that succeeds before
    `quiet_until` within `peak_s` only adds to `fine` and `seconds`, and reaches the breaker later.
    """

    __slots__ = ("address", "breaker", "calls", "errors", "fine", "load", "peak_s", "quiet_until", "seconds")

    def __init__(self, address: str, load: Load, breaker: Breaker | None) -> None:
        self.address: str = address
        self.load: Load = load
        self.breaker: Breaker | None = breaker
        self.fine: int = 0
        self.quiet_until: float = -math.inf
        self.peak_s: float = 0.0
        self.calls: int = 0
        """How many attempts were answered or have failed, in addition to `fine`."""
        self.errors: int = 0
        self.seconds: float = 0.0
        """How long all of them took."""

    def count(self, took_s: float, *, failed: bool) -> None:
        """Count an attempt for the metrics."""
        self.calls += 1
        self.errors += failed
        self.seconds += took_s


class Router:
    """Chooses among the live endpoints of one service.

    `tell` is called when a breaker changes its state.
    """

    def __init__(
        self,
        breaker: BreakerConfig | None = None,
        *,
        balancer: Balancer | None = None,
        tell: Callable[[PolicyEventKind, str], None] | None = None,
    ) -> None:
        self._balancer: Balancer = balancer or PowerOfTwo()
        self._slow_s = math.inf if breaker is None else breaker.slow_s
        self._breaker = breaker
        self._loads = Loads()
        self._tell = tell
        self._targets: tuple[BalancerTarget, ...] = ()
        self._peers: dict[str, Peer] = {}
        self._tripped: dict[str, Breaker] = {}
        """The breakers that are not closed, by address."""
        self._suspected: frozenset[str] = frozenset()
        self.endpoints: Sequence[ServiceEndpoint] = ()
        """The endpoints of the last `update`."""
        self.directory: object = None
        """What the directory said of all services at the last `update`: another object once that changes."""
        self.only: Peer | None = None
        """The only endpoint, if there is just one: then there is nothing to choose."""

    def update(self, endpoints: Sequence[ServiceEndpoint], now: float) -> None:
        """Set the endpoints of the service."""
        self.endpoints = endpoints
        self._targets = tuple(BalancerTarget(each.address, each.zone, each.weight) for each in endpoints)
        addresses = [each.address for each in endpoints]
        # A new node may have the address of a dead one.
        self._suspected = frozenset(each.address for each in endpoints if each.suspected).difference(
            each.address for each in endpoints if not each.suspected
        )
        self._loads.retain(addresses, now)
        self._peers = {address: self._peers.get(address) or self._peer(address) for address in addresses}
        self._find_tripped()
        self.only = self._peers[addresses[0]] if len(addresses) == 1 else None

    def readings(self) -> Iterator[tuple[str, Reading]]:
        """Yield the attempts at each endpoint so far, by its address."""
        for address, peer in self._peers.items():
            calls = peer.calls + peer.fine
            yield address, Reading(calls, peer.errors, peer.seconds, (calls,))

    def tripped(self) -> list[tuple[str, BreakerState]]:
        """Return the address and state of each breaker that is not closed."""
        return [(address, breaker.state) for address, breaker in self._tripped.items()]

    def _find_tripped(self) -> None:
        self._tripped = {
            address: peer.breaker
            for address, peer in self._peers.items()
            if peer.breaker is not None and peer.breaker.state is not BreakerState.CLOSED
        }

    def _peer(self, address: str) -> Peer:
        breaker = None if self._breaker is None else Breaker(self._breaker)
        return Peer(address, self._loads.of(address), breaker)

    def choose(
        self, tried: Collection[str], *, now: float, chance: float, key: str | None = None
    ) -> Peer | None:
        """Return the endpoint to call, or None if all are in `tried`. `chance` is uniform in [0, 1)."""
        targets: Sequence[BalancerTarget] = self._targets
        if self._tripped:
            refusing = {address for address, breaker in self._tripped.items() if not breaker.would_admit(now)}
            # If all breakers are open, the fault is probably elsewhere, so no endpoint is avoided.
            targets = [target for target in targets if target.address not in refusing] or targets
        if self._suspected:
            trusted = [target for target in targets if target.address not in self._suspected]
            if trusted and len(trusted) >= _PANIC * len(self._targets):
                targets = trusted
        if tried:
            fresh = [target for target in targets if target.address not in tried]
            # An endpoint with an open breaker is better than none.
            targets = fresh or [target for target in self._targets if target.address not in tried]
        if not targets:
            return None
        chosen = self._balancer.choose(targets, self._loads, now=now, chance=chance, key=key)
        peer = self._peers[chosen.address]
        if peer.breaker is not None and peer.breaker.state is not BreakerState.CLOSED:
            before = peer.breaker.state
            peer.breaker.admit(now)
            peer.quiet_until = -math.inf
            if peer.breaker.state is not before and self._tell is not None:
                self._tell(PolicyEventKind(peer.breaker.state.value), peer.address)
        return peer

    def succeeded(self, peer: Peer, now: float, took_s: float) -> None:
        """Count a call that was answered at `now` after `took_s`."""
        if now < peer.quiet_until and took_s <= peer.peak_s:
            peer.fine += 1
            peer.seconds += took_s
            return
        peer.count(took_s, failed=False)
        self._loads.measured(peer.load, now, took_s, failed=False)
        quiet = True
        if peer.breaker is not None:
            self._record(peer, peer.breaker, now, took_s, failed=False)
            quiet = peer.breaker.state is BreakerState.CLOSED
        peer.quiet_until = now + _POLL_S if quiet else -math.inf
        peer.peak_s = min(peer.load.latency.seconds, self._slow_s)

    def failed(self, peer: Peer, now: float, took_s: float) -> None:
        """Count a call that failed by a fault of the endpoint.

        It counts as slow as well, so that other endpoints are preferred at once.
        """
        peer.count(took_s, failed=True)
        self._loads.measured(peer.load, now, took_s, failed=True)
        if peer.breaker is not None:
            self._record(peer, peer.breaker, now, took_s, failed=True)

    def abandoned(self, peer: Peer, now: float, took_s: float) -> None:
        """Count a call that was cancelled after `took_s`: it would have taken longer."""
        if took_s > peer.load.latency.seconds:
            self._loads.measured(peer.load, now, took_s, failed=False)
        self.unused(peer, now, took_s)

    def unused(self, peer: Peer, now: float, took_s: float) -> None:
        """Remove a call that says nothing about the endpoint."""
        if peer.breaker is not None:
            peer.breaker.forget(now, took_s=took_s)

    def streamed(self, peer: Peer, now: float, took_s: float) -> None:
        """Count a stream whose first item has arrived: the endpoint works.

        The time until then does not count as latency: the stream may have had nothing to send.
        """
        if peer.breaker is not None:
            self._record(peer, peer.breaker, now, min(took_s, self._slow_s), failed=False)

    def refused(self, peer: Peer, now: float, took_s: float) -> None:
        """Count a call that the endpoint has refused because it is overloaded.

        The more often that happens, the more other endpoints are preferred. The breaker does not count it:
        without this endpoint the others would be overloaded next.
        """
        peer.count(took_s, failed=True)
        usual_s = max(peer.load.latency.seconds, took_s, _MIN_S)
        self._loads.measured(peer.load, now, min(2 * usual_s, _REFUSED_S), failed=False)
        self.unused(peer, now, took_s)

    def _record(self, peer: Peer, breaker: Breaker, now: float, took_s: float, *, failed: bool) -> None:
        if peer.fine:
            breaker.succeeded(now, peer.fine)
            peer.calls += peer.fine
            peer.fine = 0
        if peer is self.only and breaker.state is BreakerState.OPEN:
            breaker.admit(now - took_s)  # Its calls skip `choose`, so its breaker would never close.
        changed = breaker.record(now, failed=failed, took_s=took_s)
        if changed is not None:
            self._find_tripped()
            peer.quiet_until = -math.inf
            if self._tell is not None:
                self._tell(PolicyEventKind(changed.value), peer.address)
