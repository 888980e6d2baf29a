"""Chooses the endpoint of each call, and tracks endpoint health. No I/O: time and randomness are inputs.

A `Router` avoids endpoints that are suspected to be dead or whose circuit breaker is open. A `Balancer`
chooses among the others.
"""

import math
from collections.abc import Callable, Collection, Iterator, Sequence

from coterie._core.telemetry.red import Reading

from ..directory import ServiceEndpoint
from ..resilience import (
    Balancer,
    BalancerTarget,
    Breaker,
    BreakerConfig,
    BreakerState,
    Loads,
    PolicyEventKind,
    PowerOfTwo,
)
from ..resilience.balance import Load

_BATCH_S = 0.01
"""Fast successful calls update an endpoint's latency and breaker only once per this interval."""
_MIN_LATENCY_S = 0.005
_MAX_OVERLOAD_PENALTY_S = 1.0
"""The cap on the latency that an endpoint is assigned for rejecting a call as overloaded."""
_PANIC_THRESHOLD = 0.3
"""Suspicions are ignored if less than this fraction of endpoints is left: the fault may be the caller's."""


class Peer:
    """The load, circuit breaker and call statistics of one endpoint, as seen by this process.

    Callers count their calls in flight in `load.pending`. To save CPU time, a call that succeeds before
    `batch_until` and within `peak_s` only adds to `batched_successes` and `seconds`. The breaker gets those
    successes later, in one batch.
    """

    __slots__ = (
        "address",
        "batch_until",
        "batched_successes",
        "breaker",
        "calls",
        "errors",
        "load",
        "peak_s",
        "seconds",
    )

    def __init__(self, address: str, load: Load, breaker: Breaker | None) -> None:
        self.address: str = address
        self.load: Load = load
        self.breaker: Breaker | None = breaker
        self.batched_successes: int = 0
        self.batch_until: float = -math.inf
        self.peak_s: float = 0.0
        self.calls: int = 0
        """The number of finished attempts, not including `batched_successes`."""
        self.errors: int = 0
        self.seconds: float = 0.0
        """The total duration of all finished attempts."""

    def count(self, took_s: float, *, failed: bool) -> None:
        """Count an attempt for the metrics."""
        self.calls += 1
        if failed:
            self.errors += 1
        self.seconds += took_s


class Router:
    """Chooses among the live endpoints of one service.

    `emit` is called when a breaker changes its state.
    """

    def __init__(
        self,
        breaker: BreakerConfig | None = None,
        *,
        balancer: Balancer | None = None,
        emit: Callable[[PolicyEventKind, str], None] | None = None,
    ) -> None:
        self._balancer: Balancer = balancer or PowerOfTwo()
        self._slow_s = math.inf if breaker is None else breaker.slow_s
        self._breaker = breaker
        self._loads = Loads()
        self._emit = emit
        self._targets: tuple[BalancerTarget, ...] = ()
        self._peers: dict[str, Peer] = {}
        self._tripped: dict[str, Breaker] = {}
        """The breakers that are not closed, by address."""
        self._suspected: frozenset[str] = frozenset()
        self.endpoints: Sequence[ServiceEndpoint] = ()
        """The service's endpoints, as last passed to `update`."""
        self.directory: object = None
        """The directory snapshot that `endpoints` came from. Callers compare it to detect changes."""
        self.only: Peer | None = None
        """The only endpoint, if there is just one: then there is nothing to choose."""

    def update(self, endpoints: Sequence[ServiceEndpoint], now: float) -> None:
        """Set the endpoints of the service."""
        self.endpoints = endpoints
        self._targets = tuple(BalancerTarget(each.address) for each in endpoints)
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
        """Yield each endpoint's address, with its totals of attempts, errors and seconds."""
        for address, peer in self._peers.items():
            calls = peer.calls + peer.batched_successes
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
            if trusted and len(trusted) >= _PANIC_THRESHOLD * len(self._targets):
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
            peer.batch_until = -math.inf
            if peer.breaker.state is not before and self._emit is not None:
                self._emit(PolicyEventKind(peer.breaker.state.value), peer.address)
        return peer

    def succeeded(self, peer: Peer, now: float, took_s: float) -> None:
        """Count a call that was answered at `now` after `took_s`."""
        if now < peer.batch_until and took_s <= peer.peak_s:
            peer.batched_successes += 1
            peer.seconds += took_s
            return
        peer.count(took_s, failed=False)
        self._loads.measured(peer.load, now, took_s, failed=False)
        may_batch = True
        if peer.breaker is not None:
            self._record(peer, peer.breaker, now, took_s, failed=False)
            may_batch = peer.breaker.state is BreakerState.CLOSED
        peer.batch_until = now + _BATCH_S if may_batch else -math.inf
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
        """Record a cancelled call. Its duration `took_s` is a lower bound on the endpoint's latency."""
        if took_s > peer.load.latency.seconds:
            self._loads.measured(peer.load, now, took_s, failed=False)
        self.unused(peer, now, took_s)

    def unused(self, peer: Peer, now: float, took_s: float) -> None:
        """Discard a call that says nothing about the endpoint's health, freeing any breaker probe slot."""
        if peer.breaker is not None:
            peer.breaker.forget(now, took_s=took_s)

    def streamed(self, peer: Peer, now: float, took_s: float) -> None:
        """Count a stream whose first item has arrived: the endpoint works.

        The time until then does not count as latency: the stream may have had nothing to send.
        """
        if peer.breaker is not None:
            self._record(peer, peer.breaker, now, min(took_s, self._slow_s), failed=False)

    def refused(self, peer: Peer, now: float, took_s: float) -> None:
        """Record that an overloaded endpoint rejected a call, by doubling the endpoint's latency estimate.

        The circuit breaker ignores rejections, because excluding this endpoint would overload the others.
        """
        peer.count(took_s, failed=True)
        usual_s = max(peer.load.latency.seconds, took_s, _MIN_LATENCY_S)
        self._loads.measured(peer.load, now, min(2 * usual_s, _MAX_OVERLOAD_PENALTY_S), failed=False)
        self.unused(peer, now, took_s)

    def _record(self, peer: Peer, breaker: Breaker, now: float, took_s: float, *, failed: bool) -> None:
        if peer.batched_successes:
            breaker.succeeded(now, peer.batched_successes)
            peer.calls += peer.batched_successes
            peer.batched_successes = 0
        if peer is self.only and breaker.state is BreakerState.OPEN:
            breaker.admit(now - took_s)  # Its calls skip `choose`, so its breaker would never close.
        changed = breaker.record(now, failed=failed, took_s=took_s)
        if changed is not None:
            self._find_tripped()
            peer.batch_until = -math.inf
            if self._emit is not None:
                self._emit(PolicyEventKind(changed.value), peer.address)
