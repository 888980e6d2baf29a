"""`Activation`: an actor in the memory of a node, with its mailbox.

A message runs in the task that delivered it. If the actor is free and the message changes nothing, it needs
neither another task nor the Store. Whenever memory and the Store may disagree, the activation is dropped, and
clients resend their messages to a new one.
"""

import asyncio
import copy
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NoReturn

from msgspec.structs import replace

from coterie import Principal
from coterie._core.concurrency.threads import ATTEMPT_THREADS, AttemptThreads
from coterie._core.effects.journal import StepRecord, read_record
from coterie._core.effects.outages import is_cancelled, is_outage, is_panic
from coterie._core.effects.pages import EFFECT
from coterie._core.ports.context import CURRENT, Call, Metadata
from coterie._core.ports.store import ABSENT, Entry, Put, version_of
from coterie._core.ports.wire import Failure
from coterie._core.telemetry.secrets import conceal_inputs
from coterie._core.telemetry.tracing import resumed_span
from coterie.errors import (
    CallCycle,
    CoterieError,
    InvalidArgument,
    KeyReused,
    Outcome,
    Overloaded,
    outcome_of,
)

from .deadlocks import DeadlockDetector
from .effects import ActorTimer
from .mailbox import Mailbox
from .records import REPLY, ActorReply, Interrupted, Moved, encode, read_reply
from .recovery import Unfinished, count_failure, find_unfinished
from .saving import Saver
from .stored import StoredActor
from .turns import Turn

_THREADS_TIMEOUT_S = 600.0
"""How long a failed turn waits for the threads that its method started."""

_ON_PASSIVATE_TIMEOUT_S = 5.0


class Activation:
    """One actor on the node that owns its partition. It calls `on_ended` when it leaves memory."""

    __slots__ = (
        "_detector", "_ended", "_instance", "_newer_entry", "_on_ended", "_outdated", "_ready", "_resources",
        "_saver", "_state", "_timers", "actor", "idle_s", "mailbox", "messages", "pending", "rate",
    )  # fmt: skip

    def __init__(
        self, actor: StoredActor, detector: DeadlockDetector, on_ended: Callable[[Activation], None]
    ) -> None:
        self.actor: StoredActor = actor
        self.mailbox: Mailbox = Mailbox()
        self.pending: int = 0
        """The number of messages that are queued, running, or waiting for their commit."""
        self.messages: int = 0
        """The number of messages that have arrived since the host last measured `rate`."""
        self.rate: float = 0.0
        self.idle_s: float = 0.0
        self._resources = actor.resources
        self._detector = detector
        self._on_ended = on_ended
        self._instance: Any = None
        self._saver: Saver | None = None
        self._state = b""
        """The actor's encoded state after the last turn. It may not be saved yet."""
        self._newer_entry: Entry | None = None
        """The stored state, if it has fields that only a later version of the program knows."""
        self._ready = False
        self._ended = False
        self._outdated = False
        self._timers: dict[str, asyncio.TimerHandle] = {}

    @property
    def busy(self) -> bool:
        """Whether a message is unanswered, or a change is not saved yet."""
        return self.pending > 0 or self._saver is not None

    async def run_observed(self, turn: Turn, here: Call) -> bytes:
        """Like `run`, but also report the turn to the runtime's observers, such as the simulator."""
        with self._resources.runtime.operations.begin("message", turn.method.spec.target, turn):
            return await self.run(turn, here)

    async def run(self, turn: Turn, here: Call) -> bytes:
        """Handle a message, and return its encoded reply once its effects are saved."""
        if self.pending >= self._resources.spec.mailbox and self.mailbox.holder is not turn:
            raise self._full()
        self.pending += 1
        try:
            if turn.method.reentrant:
                return await self._run_reentrant(turn, here)
            if not self.mailbox.take(turn):
                recorded = await self._queue(turn)
                if recorded is not None:
                    return recorded
            if not self.actor.partition.is_certain():
                await self.actor.partition.confirm()
            if self._must_prepare(turn):
                recorded = await self._prepare(turn, here)
                if recorded is not None:
                    return recorded
            return await self._execute(turn, here)
        finally:
            self.pending -= 1
            if not turn.resumed:
                self.mailbox.release(turn)

    async def _execute(self, turn: Turn, here: Call) -> bytes:
        if self._ended or not self.actor.partition.is_owned():
            raise self._moved()
        method = turn.method
        instance = self._instance
        reply = b""
        failure = None
        codec = self._resources.spec._states._codec
        here.execution = turn
        here.work = turn
        turn.instance = instance
        _join_chain(turn, here)
        if not method.group_commit:
            turn.prepare_intent(here)
        try:
            result = await _joining_threads_on_error(method.call(instance, *turn.arguments))
            reply = method.spec.encode_result(result)
            if turn.execution is not None:
                await turn.execution.end()
            state = codec.encode(instance.state)
            here.execution = turn.execution
            self._stage(turn, state, reply)
        except BaseException as error:  # noqa: BLE001 - the actor's method may raise anything
            conceal_inputs(error, partial(method.spec.named, turn.arguments))
            instance.state = codec.decode(self._state)
            self._state = codec.encode(instance.state)  # A set may have another order now.
            here.execution = turn.execution  # Tasks that outlive the method must not bypass the journal.
            failure = await self._failed(turn, error)
            if reply and here.acted and isinstance(failure, CoterieError):
                failure.outcome = Outcome.UNKNOWN  # The state was rejected, but the side effects remain.
        finally:
            turn.instance = None
        if self._saver is None:
            turn.read = self.actor.version
        else:  # A read or an error waits too: it may be based on changes that are not saved yet.
            self.mailbox.release(turn)
            turn.read = await self._saver.saved()
        if failure is not None:
            raise failure
        return reply

    async def _run_reentrant(self, turn: Turn, here: Call) -> bytes:
        if not self.actor.partition.is_certain():
            await self.actor.partition.confirm()
        if not self._ready or (self._outdated and self.mailbox.holder is None):
            await self._wait(turn)
            if self.mailbox.holder is turn:
                await self._prepare(turn, here)
            self.mailbox.release(turn)
        if self._ended or not self.actor.partition.is_owned():
            raise self._moved()
        codec = self._resources.spec._states._codec
        reader = copy.copy(self._instance)
        reader.state = codec.decode(self.actor.saved)
        turn.read = self.actor.version
        before = codec.encode(reader.state)
        here.execution = turn.read_only_scope
        _join_chain(turn, here)
        result = await turn.method.call(reader, *turn.arguments)
        if codec.encode(reader.state) != before:
            raise InvalidArgument(f"{turn.method.spec.target} is @reentrant, so it must not change the state")
        return turn.method.spec.encode_result(result)

    # The mailbox.

    async def _queue(self, turn: Turn) -> bytes | None:
        """Wait in the mailbox until the actor is free, and return None.

        If waiting would deadlock and the message was handled before, return its stored reply instead of
        raising `CallCycle`.
        """
        try:
            await self._wait(turn)
        except CallCycle:
            recorded = await self._recorded(turn)
            if recorded is None:
                raise
            return recorded
        return None

    async def _wait(self, turn: Turn) -> None:
        """Wait until `turn` holds the actor. A reentrant turn waits only until the state is loaded."""
        if self.mailbox.take(turn):
            return
        if turn.callers:
            await self._detector.wait(turn, self.mailbox)
        else:
            await self.mailbox.wait(turn)

    def _full(self) -> Overloaded:
        self._resources.count("overloaded")
        return Overloaded(
            f"the mailbox of {self.actor.name} is full: {self.pending} messages are pending",
            hint="spread the work over more keys, or raise @actor(app, mailbox=...)",
            retry_after_s=0.05,
        )

    def _moved(self) -> Moved:
        return Moved(f"{self.actor.name} was deactivated on {self._resources.runtime.name}")

    # Before a turn.

    def _must_prepare(self, turn: Turn) -> bool:
        return not self._ready or self._outdated or not turn.is_first_attempt or self._would_leak(turn)

    def _would_leak(self, turn: Turn) -> bool:
        """Return whether a turn could pass unsaved state to others, through the calls that it makes."""
        return self._saver is not None and not turn.method.group_commit

    async def _prepare(self, turn: Turn, here: Call) -> bytes | None:
        """Activate the actor if necessary. Return the reply if the message has been handled already."""
        if self._outdated:
            if self._saver is not None:
                await self._saver.saved()
            self.passivate("evicted")
            raise self._moved()
        if not self._ready:
            recorded = await self._activate_or_replay(turn, here)
            if recorded is not None:
                return recorded
            if turn.method.reentrant:
                return None
            if self.mailbox.holder is not turn:
                recorded = await self._queue(turn)
                if recorded is not None:
                    return recorded
        if self._saver is not None:
            await self._saver.saved()
        if turn.effects is not None and turn.effects.check is not None:
            check = turn.effects.check
            if version_of(await self.actor.get(check.key)) == check.version:
                return None
            return b""  # The reminder has run, or was cancelled or replaced, while this turn waited.
        if turn.is_first_attempt:
            return None
        return await self._recorded(turn)

    async def _activate_or_replay(self, turn: Turn, here: Call) -> bytes | None:
        """Activate the actor, and return None. If that fails, return the message's stored reply, or raise."""
        try:
            await self._activate(turn, here)
        except BaseException as error:
            self.passivate("failed")
            # A duplicate must not fail for good if the original has taken effect.
            final = isinstance(error, Exception) and not isinstance(error, (Interrupted, Moved))
            if final and not turn.is_first_attempt:
                recorded = await self._recorded(turn)
                if recorded is not None:
                    return recorded
            raise
        return None

    async def _recorded(self, turn: Turn) -> bytes | None:
        """Return the stored result of a duplicate message, or raise its stored error.

        Return None if no reply is stored.
        """
        if not turn.stores_reply:
            return None
        entry = await self.actor.get(self._resources.spec._keys.replies + turn.id)
        stored = None if entry is None else entry.value
        if (
            stored is None and turn.caller is not None and turn.caller.resent
        ):  # The caller keeps its own copy.
            entry = await self.actor.get(turn.caller.prefix + REPLY)
            stored = None if entry is None else read_record(entry.value).result
        if stored is None:
            return None
        reply = read_reply(self._resources.payload_hook.decode_result(stored))
        return self._replay(turn, reply)

    async def _activate(self, turn: Turn, here: Call) -> None:
        resources = self._resources
        spec = self._resources.spec
        unfinished = None
        if self.actor.partition.may_be_unfinished(self.actor.key):
            record = await self.actor.get(self.actor.unfinished_key)
            if not self._ended:
                unfinished = await find_unfinished(self.actor, record, turn.id)
        entry = await self.actor.get(self.actor.state_key)
        if self._ended:
            raise self._moved()
        instance = spec.cls()
        self._instance = instance
        instance.key = self.actor.key
        instance.state = spec._states.type() if entry is None else spec._states._decode(entry)
        self._newer_entry = entry if spec._states._has_unknown_fields(self.actor.state_key) else None
        self._state = spec._states._codec.encode(instance.state)
        self.actor.mark_saved(version_of(entry), self._state)
        if "on_activate" in spec._hooks:
            hook = Turn(
                self.actor, spec._method("on_activate"), (), resources.new_id(), (*turn.callers, turn.label)
            )
            token = CURRENT.set(self._background_call(here.deadline))
            try:
                await self._execute(hook, CURRENT.get())
            except Exception as error:
                if unfinished is not None and unfinished.turn.id == turn.id and turn.stores_reply:
                    raise Interrupted(
                        f"{self.actor.name} cannot finish the message: on_activate failed"
                    ) from error
                raise
            finally:
                CURRENT.reset(token)
        self._ready = True
        resources.count("activated")
        for waiting in tuple(self.mailbox.waiting):
            if waiting.method.reentrant:
                self.mailbox.admit(waiting)
        if unfinished is not None:
            self.mailbox.put_first(unfinished.turn)
            self.pending += 1
            resources.spawn(self._resume(unfinished))

    async def _resume(self, unfinished: Unfinished) -> None:
        turn = unfinished.turn
        try:
            with self._resources.logging_failure(f"finishing {self.actor.name}.{turn.method.name}"):
                await unfinished.attempt(self.run_without_caller)
        finally:
            if not unfinished.intent.finished:
                self.passivate("failed")
            self.pending -= 1
            self.mailbox.release(turn)

    def _replay(self, turn: Turn, reply: ActorReply) -> bytes:
        if reply.digest != turn.digest:
            raise KeyReused(
                f"{turn.method.spec.target} was called with this idempotency key and other arguments",
                hint="use a new key for each message; code that is retried must pass the same arguments",
            )
        self._resources.count("duplicate")
        if reply.error is None:
            return reply.value
        code, message, hint, outcome = reply.error
        failure = Failure(code, message, hint=hint, outcome=outcome, detail=reply.value)
        raise self._resources.errors.from_failure(failure)

    # After a turn.

    def _stage(self, turn: Turn, state: bytes, reply: bytes) -> None:
        """Queue a successful turn's state, reply and effects for the next commit, and set its timers."""
        turn.clean_up()
        effects = turn.effects
        newer = self._newer_entry
        writes = {} if effects is None else effects.writes
        deleted = effects is not None and effects.initial is not None
        if effects is not None and effects.initial == state:
            writes[self.actor.state_key] = None
            newer = None
        elif deleted or state != self._state:
            value = self._resources.spec._states._encode(self._instance.state, None if deleted else newer)
            writes[self.actor.state_key] = value
            if newer is not None:
                newer = Entry(self.actor.state_key, value, ABSENT)
        if writes or (effects and effects.timers):
            read_only = turn.read_only_scope
            if read_only is not None:
                raise read_only.refusal()
        # A retry records even a read. Otherwise a delayed first attempt could still end differently.
        if writes or (turn.stores_reply and (not turn.is_first_attempt or turn.has_effects)):
            record = None
            if turn.stores_reply:
                record = self._resources.payload_hook.encode(encode(ActorReply(turn.digest, reply)))
            self._save(turn, state, writes, record)
        self._state = state
        self._newer_entry = newer
        if effects is not None:
            for name, timer in effects.timers.items():
                self._set_timer(name, timer)

    def _save(self, turn: Turn, state: bytes, writes: dict[str, bytes | None], reply: bytes | None) -> None:
        if reply is not None and turn.caller is not None and turn.caller.prefix and turn.changes(writes):
            turn.reply_copy = Put(turn.caller.prefix + REPLY, encode(StepRecord(EFFECT, reply)))
        saver = self._saver or Saver(self.actor, self._saving_ended)
        saver.add(turn, state, writes, reply)
        self._saver = saver

    def _saving_ended(self, saved: bool) -> None:
        self._saver = None
        if not saved:
            self.passivate("failed")

    async def _interrupt(self, turn: Turn, error: BaseException) -> NoReturn:
        """Abandon a half-done turn, which the next activation will finish.

        Raises the error for the caller.
        """
        if turn.resumed:
            raise error
        try:
            if not is_outage(error) and not is_cancelled():
                await count_failure(turn, error)
        finally:
            self.passivate("failed")
        if isinstance(error, asyncio.CancelledError) and is_cancelled():
            raise error
        raise Interrupted(f"{self.actor.name} has not yet finished the message: {error!r}") from error

    async def _failed(self, turn: Turn, raised: BaseException) -> Exception:
        """End a turn whose method has raised, and return the error for the caller.

        The error is stored as the reply if a duplicate of the message must get the same error.
        """
        errors = self._resources.errors
        record = None
        turn.effects = None
        try:
            error, is_unfinished = await turn.conclude(raised)
        except asyncio.CancelledError as cancelled:
            error = cancelled
            is_unfinished = turn.intent is not None and turn.intent.sent
        if is_unfinished:
            await self._interrupt(turn, error)
        if is_panic(error):
            error = RuntimeError(f"{turn.method.spec.target} raised {error!r}")
        if not isinstance(error, Exception):
            raise error
        if turn.intent is not None and turn.intent.sent:
            turn.clean_up()
        writes = turn.open_effects().writes
        is_answer = (
            errors.find(error)
            and outcome_of(error) is Outcome.UNKNOWN
            and (writes or not turn.is_first_attempt)
        )
        if turn.stores_reply and (is_answer or turn.has_effects):
            sent = errors.to_failure(error)
            fields = sent.code, sent.message, sent.hint, sent.outcome
            record = self._resources.payload_hook.encode(encode(ActorReply(turn.digest, sent.detail, fields)))
        if writes or record:
            fits = len(record or b"") <= self._resources.limits.max_value_bytes
            self._save(turn, self._state, writes, record if fits else None)
        return error

    # Turns without a caller, and passivation.

    def _background_call(self, deadline: float | None, who: Principal | None = None) -> Call:
        """Return the call context for a hook or a background turn. It acts as `who`, or else as the app."""
        metadata = Metadata().with_principal(who) if who else None
        root = self._resources.runtime.call
        return replace(root, deadline=deadline, metadata=metadata, acted=False)

    async def run_without_caller(
        self, turn: Turn, who: Principal | None = None, timeout_s: float = 0
    ) -> None:
        """Run a turn that has no caller: a timer, a reminder or an unfinished message.

        This replaces the call context of the current task, so call it in a dedicated task.
        """
        timeout_s = max(timeout_s, self._resources.spec.reminder_timeout_s)
        here = self._background_call(self._resources.loop.time() + timeout_s, who)
        CURRENT.set(here)
        try:
            async with asyncio.timeout_at(here.deadline):
                with resumed_span(None, f"{self._resources.spec.name}/{turn.method.name}", "internal", {}):
                    await self.run_observed(turn, here)
        except asyncio.CancelledError as error:
            if is_cancelled():
                raise
            raise RuntimeError("the method awaited a task or future that was cancelled") from error

    def _set_timer(self, name: str, timer: ActorTimer | None) -> None:
        if name in self._timers:
            self._timers.pop(name).cancel()
        if timer is not None and not self._ended:
            handle: asyncio.TimerHandle = self._resources.loop.call_later(
                timer.after_s, lambda: self._resources.spawn(self._tick(timer, handle))
            )
            self._timers[name] = handle

    async def _tick(self, timer: ActorTimer, handle: asyncio.TimerHandle) -> None:
        def is_set() -> bool:
            return self._timers.get(timer.method.name) is handle

        async def call(*arguments: object) -> object:  # An earlier message may cancel the timer.
            if not is_set():
                return None
            return await timer.method.call(*arguments)

        with self._resources.logging_failure(f"the timer {self.actor.name}.{timer.method.name}"):
            await self.run_without_caller(
                Turn(self.actor, replace(timer.method, call=call), timer.arguments, self._resources.new_id())
            )
        if timer.every_s is not None and is_set():
            self._set_timer(timer.method.name, timer._replace(after_s=timer.every_s))

    def reload(self) -> None:
        """Let the next message go to a new activation, which reads the state again."""
        self._outdated = True

    def passivate(self, why: str) -> None:
        """Remove the actor from memory, and fail its queued messages with `Moved`. Idempotent."""
        if self._ended:
            return
        self._ended = True
        self._on_ended(self)
        self._resources.count(why)
        if self.actor.key in self.actor.partition.unfinished:
            self.actor.partition.schedule.add(self.actor.unfinished_key, 0.0)
        for timer in self._timers.values():
            timer.cancel()
        for turn in tuple(self.mailbox.waiting):
            self.mailbox.refuse(turn, self._moved())
        if self._ready and "on_passivate" in self._resources.spec._hooks:
            self._resources.spawn(self._call_on_passivate())

    async def _call_on_passivate(self) -> None:
        with self._resources.logging_failure(f"{self.actor.name}.on_passivate"):
            turn = Turn(self.actor, self._resources.spec._method("on_passivate"), (), "")
            await self._wait(turn)
            self.mailbox.release(turn)
            CURRENT.set(self._background_call(None))
            async with asyncio.timeout(_ON_PASSIVATE_TIMEOUT_S):
                await self._instance.on_passivate()


def _join_chain(turn: Turn, here: Call) -> None:
    """Add `turn` to the callers of each call that it makes, so that deadlocks can be found."""
    callers = (*turn.callers, turn.label)
    here.metadata = replace(here.metadata or Metadata(), message=None, callers=callers, caller=None)


async def _joining_threads_on_error(work: Awaitable[object]) -> object:
    """Await `work`. If it fails or is cancelled, wait for the threads that it started before raising."""
    threads = AttemptThreads()
    outer = ATTEMPT_THREADS.get()
    ATTEMPT_THREADS.set(threads)
    try:
        return await work
    except Exception, asyncio.CancelledError:
        await threads.wait_for_threads(_THREADS_TIMEOUT_S)
        raise
    finally:
        ATTEMPT_THREADS.set(outer)
