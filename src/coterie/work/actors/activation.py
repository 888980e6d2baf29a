"""`Activation`: an actor in the memory of a node, with its mailbox.

A message runs in the task that delivered it. If the actor is free and the message changes nothing, it needs
neither another task nor the Store. Whenever memory and the Store may disagree, the activation is dropped, and
clients resend their messages to a new one.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, NoReturn

from msgspec.structs import replace

from ...errors import (
    CallCycle,
    CoterieError,
    Fenced,
    InvalidArgument,
    KeyReused,
    LeaseLost,
    Outcome,
    Overloaded,
    Unavailable,
    outcome_of,
)
from ...kernel.partitions.groups import Replaced
from ...kernel.sessions.session import Sessions
from ...ports.context import CURRENT, Call, Metadata, Principal, load_session, save_session
from ...ports.store import ABSENT, Entry, version_of
from ...ports.wire import Failure
from .cycles import Wait, deadlocks
from .records import UNFINISHED, Interrupted, Moved, Reply, encode, read_reply
from .recovery import Intent, unfinished_turn
from .saving import Saver
from .turns import Timer, Turn

if TYPE_CHECKING:
    from .host import Host, Partition

__all__ = ["Activation"]

_HOOK_S = 5.0


class Activation:
    """One actor on the node that owns its partition."""

    __slots__ = (
        "_ended", "_newer", "_outdated", "_ready", "_state", "_timers", "actor", "host", "idle_s", "mailbox",
        "messages", "partition", "path", "pending", "rate", "saved", "saver", "stored", "turn", "version",
    )  # fmt: skip

    def __init__(self, host: Host, partition: Partition, path: str) -> None:
        self.host: Host = host
        self.partition: Partition = partition
        self.path: str = path
        self.stored: str = host.spec.keys.states + path
        """The key of its state in the Store."""
        self.actor: Any = None
        self.version: int = ABSENT
        self.saved: bytes = b""
        """The state at `version`."""
        self.saver: Saver | None = None
        self.turn: Turn | None = None
        """The turn that has the actor to itself."""
        self.mailbox: dict[Turn, asyncio.Future[None]] = {}
        self.pending: int = 0
        """How many messages are unanswered."""
        self.messages: int = 0
        """How many have arrived since the last sweep."""
        self.rate: float = 0.0
        self.idle_s: float = 0.0
        self._state = b""
        """The state after the last turn, which may not be saved yet."""
        self._newer: Entry | None = None
        """The stored state, if it has fields that only a later version of the program knows."""
        self._ready = self._ended = self._outdated = False
        self._timers: dict[str, asyncio.TimerHandle] = {}

    @property
    def name(self) -> str:
        """Such as `Cart[ann]`."""
        return f"{self.host.spec.name}[{self.path}]"

    def run(self, turn: Turn, here: Call) -> Coroutine[Any, Any, bytes]:
        """Handle a message, and return its encoded reply once its effects are saved. Await it at once."""
        if (
            turn.method.awaits
            or self.pending
            or self.saver
            or self._outdated
            or not (self._ready and turn.first)
        ):
            return self._run_in_order(turn, here)
        return self._execute(turn, here)  # Nothing is ahead of it, and nothing can interrupt it.

    async def _run_in_order(self, turn: Turn, here: Call) -> bytes:
        method = turn.method
        if self.pending >= self.host.spec.mailbox and self.turn is not turn:
            raise self._full()
        self.pending += 1
        try:
            if method.reentrant:
                return await self._run_reentrant(turn, here)
            if self.turn is None:
                self.turn = turn
            elif self.turn is not turn and (recorded := await self._queue(turn)) is not None:
                return recorded
            if (
                not (self._ready and turn.first)
                or self._outdated
                or (method.awaits and self.saver is not None)
            ):
                recorded = await self._prepare(turn, here)
                if recorded is not None:
                    return recorded
            return await self._execute(turn, here)
        finally:
            self.pending -= 1
            if self.turn is turn:
                self._release()

    async def _execute(self, turn: Turn, here: Call) -> bytes:
        if self._ended or not self.partition.is_owned():
            raise self._moved()
        method, actor, reply, failure = turn.method, self.actor, b"", None
        here.execution, turn.running = turn, True
        if method.awaits:
            _join_chain(turn, here)
            turn.intent = turn.intent or Intent.of(turn, here)
        try:
            # CPython calls local variables faster than attributes, and much faster without `*`.
            call, encode_reply, encode_state = method.call, method.spec.result.encode, self.host.encode_state
            reply = encode_reply(await (call(actor, *turn.arguments) if turn.arguments else call(actor)))
            state = encode_state(actor.state)
            if state != self._state or not turn.first or turn.effects or method.awaits:
                self._stage(turn, state, reply)
        except BaseException as error:
            actor.state = self.host.spec.states.codec.decode(self._state)
            self._state = self.host.encode_state(actor.state)  # A set may have another order now.
            if turn.intent is not None and turn.intent.survives(error):
                self._interrupt(error)
            if not isinstance(error, Exception):
                raise
            self._failed(turn, failure := error)
            if reply and here.acted and isinstance(error, CoterieError):
                error.outcome = Outcome.UNKNOWN  # Its state was refused, but it has done other things.
        finally:
            here.execution, turn.running = None, False
        if self.saver is None:
            turn.read = self.version
        else:  # A read or an error waits too: it may be based on changes that are not saved yet.
            if self.turn is turn:
                self._release()
            turn.read = await self.saver.saved()
        if failure is not None:
            raise failure
        return reply

    async def _run_reentrant(self, turn: Turn, here: Call) -> bytes:
        if not self._ready or (self._outdated and self.turn is None):
            await self._wait(turn)
            if self.turn is turn:
                await self._prepare(turn, here)
            if self.turn is turn:
                self._release()
        if self._ended or not self.partition.is_owned():
            raise self._moved()
        codec, reader = self.host.spec.states.codec, copy.copy(self.actor)
        reader.state, turn.read = codec.decode(self.saved), self.version
        before, here.execution = codec.encode(reader.state), turn
        _join_chain(turn, here)
        result = await turn.method.call(reader, *turn.arguments)
        if codec.encode(reader.state) != before:
            raise InvalidArgument(f"{turn.method.spec.target} is @reentrant, so it must not change the state")
        return turn.method.spec.result.encode(result)

    # The mailbox.

    async def _queue(self, turn: Turn) -> bytes | None:
        """Like `_wait`. But a duplicate that would deadlock gets its recorded reply, and not an error."""
        try:
            await self._wait(turn)
        except CallCycle:
            if (recorded := await self._recorded(turn)) is None:
                raise
            return recorded
        return None

    async def _wait(self, turn: Turn) -> None:
        """Return when `turn` has the actor to itself. A reentrant one waits only for the activation."""
        if self.turn is None:
            self.turn = turn
            return
        if turn.callers:
            for _, error in deadlocks([Wait(turn.label, turn.callers, self.turn.label)]):
                self.host.count("cycle")
                raise error
            self.host.detector.watch(turn)
        self.mailbox[turn] = self.host.loop.create_future()
        try:
            await self.mailbox[turn]
        finally:
            self.mailbox.pop(turn, None)
            self.host.detector.waiting.pop(turn, None)

    def _release(self) -> None:
        self.turn = None
        while self.mailbox and self.turn is None:
            turn = next(iter(self.mailbox))
            if not (waiter := self.mailbox.pop(turn)).done():
                waiter.set_result(None)
                self.turn = turn

    def refuse(self, turn: Turn, error: Exception) -> None:
        """Fail a message, if it is still in the mailbox."""
        if (waiter := self.mailbox.pop(turn, None)) is not None and not waiter.done():
            waiter.set_exception(error)

    def _full(self) -> Overloaded:
        self.host.count("overloaded")
        return Overloaded(
            f"the mailbox of {self.name} is full: {self.pending} messages are unanswered",
            hint="spread the work over more keys, or raise @app.actor(mailbox=...)",
            retry_after_s=0.05,
        )

    def _moved(self) -> Moved:
        return Moved(f"{self.name} is no longer active on {self.host.runtime.name}")

    # Before a turn.

    async def _prepare(self, turn: Turn, here: Call) -> bytes | None:
        """Activate the actor if necessary. Return the reply if the message has been handled already."""
        if self._outdated:
            if self.saver is not None:
                await self.saver.saved()
            self.passivate("evicted")
            raise self._moved()
        if not self._ready:
            try:
                await self._activate(turn, here)
            except BaseException as error:
                self.passivate("failed")
                # A duplicate must not fail for good if the original has taken effect.
                final = isinstance(error, Exception) and not isinstance(error, Interrupted | Moved)
                if final and not turn.first and (recorded := await self._recorded(turn)) is not None:
                    return recorded
                raise
            if turn.method.reentrant:
                return None
            if self.turn is not turn and (recorded := await self._queue(turn)) is not None:
                return recorded
        if self.saver is not None:
            await self.saver.saved()
        if turn.effects is not None and (check := turn.effects.check) is not None:
            return None if version_of(await self.get(check.key)) == check.version else b""
        return None if turn.first else await self._recorded(turn)

    async def _recorded(self, turn: Turn) -> bytes | None:
        if not turn.replies:
            return None
        entry = await self.get(self.host.spec.keys.replies + turn.id)
        return None if entry is None else self._replay(turn, read_reply(self.unseal(entry.value)))

    async def get(self, key: str) -> Entry | None:
        """Read an entry that no earlier commit of this partition can still change."""
        try:
            if self.partition.owner.in_doubt:
                await self.partition.owner.settle()
            return await self.host.store.get(key)
        except (Replaced, Unavailable) as error:
            why = str(error) or "it has moved"
            raise Interrupted(f"{self.name} could not be read: {why}", outcome=Outcome.NOT_APPLIED) from error

    async def _activate(self, turn: Turn, here: Call) -> None:
        host, spec, unfinished = self.host, self.host.spec, None
        if self.path in self.partition.unfinished or not self.partition.reminders.scanned:
            record = await self.get(spec.keys.reminder(self.path, UNFINISHED))
            unfinished = None if self._ended else await unfinished_turn(self, record)
        entry = await self.get(self.stored)
        if self._ended:
            raise self._moved()
        actor = self.actor = spec.cls()
        actor.key = spec.split(self.path)[1] if spec.per_tenant else self.path
        actor.state = spec.states.type() if entry is None else spec.states.decode(entry)
        self._newer = entry if spec.states.has_unknown_fields(self.stored) else None
        self.version = version_of(entry)
        self.saved = self._state = host.encode_state(actor.state)
        if "on_activate" in spec.hooks:
            hook = Turn(self, spec.method("on_activate"), (), host.new_id(), (*turn.callers, turn.label))
            token = CURRENT.set(self.own_call(here.deadline, save_session()))
            try:
                await self._execute(hook, CURRENT.get())
            except Exception as error:
                if unfinished is not None and unfinished.id == turn.id and turn.replies:
                    raise Interrupted(f"{self.name} cannot finish the message: on_activate failed") from error
                raise
            finally:
                CURRENT.reset(token)
        self._ready = True
        host.count("activated")
        for waiting in tuple(self.mailbox):
            if waiting.method.reentrant and not (waiter := self.mailbox.pop(waiting)).done():
                waiter.set_result(None)
        if unfinished is not None and unfinished.intent is not None:
            self.turn = unfinished
            self.pending += 1
            host.spawn(self._resume(unfinished, unfinished.intent))

    async def _resume(self, turn: Turn, intent: Intent) -> None:
        try:
            await intent.resume(turn)
        finally:
            self.pending -= 1
            if self.turn is turn:
                self._release()

    def _replay(self, turn: Turn, reply: Reply) -> bytes:
        if reply.digest != turn.digest:
            raise KeyReused(
                f"{turn.method.spec.target} was called with this idempotency key and other arguments",
                hint="use a new key for each message; code that is retried must pass the same arguments",
            )
        self.host.count("duplicate")
        load_session(reply.seen)
        if reply.error is None:
            return reply.value
        code, message, hint, outcome = reply.error
        failure = Failure(code, message, hint=hint, outcome=outcome, detail=reply.value)
        raise self.host.errors.from_failure(failure)

    # After a turn.

    def _stage(self, turn: Turn, state: bytes, reply: bytes) -> None:
        """Hand the effects of a turn to the saver."""
        if turn.intent is not None:
            turn.intent.finish(turn)
        effects, newer = turn.effects, self._newer
        writes = {} if effects is None else effects.writes
        deleted = effects is not None and effects.initial is not None
        if effects is not None and effects.initial == state:
            writes[self.stored] = newer = None
        elif deleted or state != self._state:
            value = self.host.spec.states.encode(self.actor.state, None if deleted else newer, self.stored)
            writes[self.stored], newer = value, newer and Entry(self.stored, value, ABSENT)
        # A retry records even a read. Otherwise a delayed first attempt could still end differently.
        if writes or (turn.replies and not turn.first):
            record = (
                self.seal(encode(Reply(turn.digest, reply, None, save_session()))) if turn.replies else None
            )
            (self.saver or Saver(self)).add(turn, state, writes, record)
        self._state, self._newer = state, newer
        if effects is not None:
            for name, timer in effects.timers.items():
                self._set_timer(name, timer)

    def _interrupt(self, error: BaseException) -> NoReturn:
        """Leave a turn to the next activation, and raise what its caller should see."""
        self.passivate("failed")
        if isinstance(error, Fenced | LeaseLost):
            self.host.forget_leases()
            raise Interrupted(f"a step of {self.name} was refused: {error}") from error
        if isinstance(error, CoterieError):
            error.outcome = Outcome.UNKNOWN
        raise error

    def _failed(self, turn: Turn, error: Exception) -> None:
        """End a turn whose method has raised `error`. Record the error if it is an answer."""
        errors, record, turn.effects = self.host.errors, None, None
        if isinstance(error, Fenced | LeaseLost) and turn.execution is not None and turn.first:
            self._interrupt(error)
        writes = {} if turn.intent is None else turn.intent.finish(turn)
        is_answer = errors.find(error) and outcome_of(error) is Outcome.UNKNOWN
        if turn.replies and is_answer and (writes or not turn.first):
            sent = errors.to_failure(error)
            fields = sent.code, sent.message, sent.hint, sent.outcome
            record = self.seal(encode(Reply(turn.digest, sent.detail, fields, save_session())))
        if writes or record:
            fits = len(record or b"") <= self.host.limits.max_value_bytes
            (self.saver or Saver(self)).add(turn, self._state, writes, record if fits else None)

    def seal(self, value: bytes) -> bytes:
        """Encrypt `value` if the actor's state is encrypted."""
        return self.host.spec.states.sealed(self.stored, value)

    def unseal(self, value: bytes) -> bytes:
        """Undo `seal`."""
        return self.host.spec.states.opened(Entry(self.stored, value, ABSENT))

    # What the actor does by itself.

    def own_call(self, deadline: float | None, seen: str = "", who: Principal | None = None) -> Call:
        """Return a call without a caller. It runs as `who`, or else as the app for the actor's tenant."""
        tenant, _ = self.host.spec.split(self.path)
        metadata = Metadata(principal=who or Principal("node", "", tenant)) if who or tenant else None
        root = self.host.runtime.call
        session = root.session and root.bindings[Sessions].start(seen)
        return replace(root, deadline=deadline, metadata=metadata, acted=False, session=session)

    async def run_own(
        self, turn: Turn, seen: str, who: Principal | None = None, timeout_s: float = 0
    ) -> None:
        """Run a timer, a reminder or an unfinished message. The current task must exist only for that."""
        timeout_s = max(timeout_s, self.host.spec.reminder_timeout_s)
        here = self.own_call(self.host.loop.time() + timeout_s, seen, who)
        CURRENT.set(here)
        try:
            async with asyncio.timeout_at(here.deadline):
                await self.host.observe(turn, here)
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            raise RuntimeError("it waited for something that was cancelled") from error

    def _set_timer(self, name: str, timer: Timer | None) -> None:
        if name in self._timers:
            self._timers.pop(name).cancel()
        if timer is not None and not self._ended:
            handle: asyncio.TimerHandle = self.host.loop.call_later(
                timer.after_s, lambda: self.host.spawn(self._tick(timer, handle))
            )
            self._timers[name] = handle

    async def _tick(self, timer: Timer, handle: asyncio.TimerHandle) -> None:
        def is_set() -> bool:
            return self._timers.get(timer.method.name) is handle

        async def call(*arguments: Any) -> Any:  # An earlier message in the mailbox may cancel the timer.
            return await timer.method.call(*arguments) if is_set() else None

        with self.host.logging_failure(f"the timer {self.name}.{timer.method.name}"):
            await self.run_own(
                Turn(self, replace(timer.method, call=call), timer.arguments, self.host.new_id()), timer.seen
            )
        if timer.every_s is not None and is_set():
            self._set_timer(timer.method.name, timer._replace(after_s=timer.every_s))

    def reload(self) -> None:
        """Let the next message go to a new activation, which reads the state again."""
        self._outdated = True

    def passivate(self, why: str) -> None:
        """Remove the actor from memory, and turn away the messages in its mailbox. Idempotent."""
        if self._ended:
            return
        self._ended = True
        del self.host.active[self.path], self.partition.active[self.path]
        self.host.count(why)
        if self.path in self.partition.unfinished:
            self.partition.reminders.expect(self.host.spec.keys.reminder(self.path, UNFINISHED), 0.0)
        for timer in self._timers.values():
            timer.cancel()
        for turn in tuple(self.mailbox):
            self.refuse(turn, self._moved())
        if self._ready and "on_passivate" in self.host.spec.hooks:
            self.host.spawn(self._call_on_passivate())

    async def _call_on_passivate(self) -> None:
        with self.host.logging_failure(f"{self.name}.on_passivate"):
            await self._wait(Turn(self, self.host.spec.method("on_passivate"), (), ""))
            self._release()
            CURRENT.set(self.own_call(None))
            async with asyncio.timeout(_HOOK_S):
                await self.actor.on_passivate()


def _join_chain(turn: Turn, here: Call) -> None:
    """Let the calls that `turn` makes say that it waits for them."""
    callers = (*turn.callers, turn.label)
    here.metadata = replace(here.metadata or Metadata(), message=None, callers=callers)
