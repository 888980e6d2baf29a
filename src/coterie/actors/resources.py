"""The dependencies that all actors of one type share on a node."""

import asyncio
import functools
import logging
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

from coterie._core.cluster.clock import ClusterClock
from coterie._core.codec.hooks import UNREADABLE
from coterie._core.codec.payloads import PayloadHook
from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.effects.supervisor import Again, Failed
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import Store, StoreGuarantees
from coterie._core.storage.retention import Retention
from coterie._core.telemetry.logs import unexpected
from coterie._core.telemetry.metrics import Counter
from coterie.errors import Diverged, NotFound
from coterie.services import ServiceSettings

from .placement import Placement
from .records import RETRY_WINDOW_S, Interrupted, Moved, partition_of
from .spec import ActorMethod, ActorSpec

_log = logging.getLogger("coterie.actors")


class Resources:
    """The Store, clock, leases, background tasks and counters that the actors of one type share on a node."""

    def __init__(
        self,
        runtime: Runtime,
        spec: ActorSpec,
        *,
        store: Store,
        placement: Placement,
        events: Counter,
        new_id: Callable[[], str],
    ) -> None:
        self.spec: ActorSpec = spec
        self.runtime: Runtime = runtime
        self.store: Store = store
        self.limits: StoreGuarantees = self.store.guarantees
        self.clock: ClusterClock = runtime.bindings[ClusterClock]
        self.loop: asyncio.AbstractEventLoop = asyncio.get_running_loop()
        self.errors: ErrorRegistry = runtime.app._errors
        self.new_id: Callable[[], str] = new_id
        self.decoder: Callable[[str], Callable[[bytes], tuple[object, ...]]] = functools.lru_cache(256)(
            lambda target: spec._method_at(target).spec.decoder(target)
        )
        """Returns the decoder for the arguments of a stored call, given a target such as `Cart.add(sku)`."""
        self.long_retention: Retention = Retention(
            self.store, max(runtime.config.of(ServiceSettings).replies_s, 2 * RETRY_WINDOW_S)
        )
        """Provides the leases under which the replies to messages with an idempotency key expire."""
        self.short_retention: Retention = Retention(self.store, 2 * RETRY_WINDOW_S)
        self.tasks: dict[asyncio.Task[None], None] = {}
        self._placement = placement
        self._events = events

    async def read_call(self, key: str, target: str, body: bytes) -> tuple[ActorMethod, tuple[object, ...]]:
        """Return the method and the arguments of a stored call. Raises `Moved` if it needs another node."""
        try:
            return self.spec._method_at(target), self.decoder(target)(body)
        except (*UNREADABLE, NotFound) as error:
            if await self._placement.relocate(partition_of(key), target, body):
                raise Moved(
                    f"{target} can be handled only by a node with another version of the program"
                ) from error
            raise

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in a task that ends with the node."""
        task = self.loop.create_task(work)
        self.tasks[task] = None
        task.add_done_callback(self.tasks.pop)

    def count(self, event: str) -> None:
        """Count an event for the metrics."""
        self._events.add((self.spec.name, event))

    @property
    def payload_hook(self) -> PayloadHook:
        """Encodes messages, replies and the arguments of reminders."""
        return self.spec._states._payload_hook

    def report_failure(self, what: str, verdict: Again | Failed, *, is_skipped: bool = False) -> None:
        """Log and count a failed attempt of a reminder or of an unfinished message."""
        error = verdict.error
        self.count("reminder_failed")
        if isinstance(error, Diverged):
            self.count("diverged")
        consequence = "retried"
        if is_skipped:
            consequence = "skipped until its next period"
        elif isinstance(verdict, Failed):
            consequence = "parked"
            self.count("parked")
        _log.log(
            logging.WARNING if verdict.tries.outages else logging.ERROR,
            "%s failed with an error, and is %s: %s: %s",
            what, consequence,
            type(error).__name__, error,
            exc_info=unexpected(error) if error else None,
        )  # fmt: skip

    def forget_leases(self) -> None:
        """Use new leases for future replies, because the Store may have lost the current leases."""
        for each in (self.long_retention, self.short_retention):
            each.forget()

    @contextmanager
    def logging_failure(self, what: str) -> Iterator[None]:
        """Log and suppress an error of background work. `Interrupted` and `Moved` are not logged."""
        try:
            yield
        except Interrupted, Moved:
            pass
        except Exception:  # noqa: BLE001 - the actor's code may raise anything
            _log.exception("%s failed with an unexpected error", what)
