"""A run of a workflow at work on a node: it plays the body from the journal, and undoes it if it fails."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec

from ..codec import UNENCODABLE
from ..context import CURRENT, Call
from ..errors import (
    Cancelled,
    Conflict,
    CoterieError,
    DeadlineExceeded,
    InvalidArgument,
    LeaseLost,
    NotFound,
    Outcome,
    Parked,
    RemoteError,
    outcome_of,
)
from ..ports.store import Check, Commit, Put, version_of
from ..resilience import Retry
from ..resilience.stepping import within
from ..runtime import GlobalTransactions, Record, read_all
from .body import PlayedBody, Stuck
from .ownership import SILENT, OwnedRun, delete, is_cancelled
from .player import Continued, JournalOver, Left, Lost, Player, is_transaction
from .records import UNTIL, Cause, Detail, Head, Status, clipped, encode, path_of, read_signals
from .steps import Body, ContinueCall, SleepCall, StepCall, StepExecution, WaitCall
from .workflow import Workflow

if TYPE_CHECKING:
    from .runner import Runner

__all__ = ["Run"]

_log = logging.getLogger("coterie.workflows")

_STEP = Retry(attempts=10, base_s=0.25, longest_s=20.0)
"""How often a step is tried: within about a minute."""
_UNDO = Retry(attempts=100, base_s=0.25, longest_s=60.0)
"""How often an undo is tried: for most of an hour, and then a person has to look at it."""
_PASSING = (*SILENT, LeaseLost, RemoteError)
"""The errors of Coterie that another attempt of a step may mend."""
_MANY_FAILURES = 5
"""A step that has got no answer so often is worth a warning."""
_FOR_EVER_S = 100 * 366 * 86400.0
_LOOK_S = 1.0
"""How often a branch of a gather looks for a signal."""
_SHORT_S = 10.0
"""A run that sleeps for longer leaves the memory of its node."""


class Run(OwnedRun, Player):
    """One run on the node that owns it. `adopted` says that another node may have worked on it before."""

    def __init__(
        self, node: Runner, workflow: Workflow[..., Any], head: Head, version: int, *, adopted: bool
    ) -> None:
        OwnedRun.__init__(self, node, head, version, adopted=adopted)
        Player.__init__(self, node.name, node.errors)
        self.task: asyncio.Task[None] = asyncio.create_task(
            self._work(), name=f"coterie-workflow {head.path}"
        )
        self._workflow = workflow
        self._adopted = adopted
        self._busy = 0  # How many steps are under way.

    def stop(self, *, idle_only: bool = False) -> None:
        """Let go of the run at once, or only if no step is under way. Another node goes on with it."""
        if not self._busy or not idle_only:
            self.task.cancel()

    async def _work(self) -> None:
        """Run until the end, a long sleep, or until the run is stuck or another's."""
        try:
            try:
                if self._adopted and self.head.turn:
                    await self.answer(self._forget_last_turn)
                while await self._play():
                    self._adopted = False
            except (Lost, Left):
                raise
            except (Exception, Stuck) as error:  # noqa: BLE001 - whatever it is, a person has to see it
                told = clipped(str(error) if isinstance(error, Stuck) else f"{type(error).__name__}: {error}")
                _log.error("the workflow %s is parked: %s", self.head.path, told, exc_info=error.__cause__)
                await self.move(status=Status.PARKED, error=told, owner="", place="")
        except Lost:
            _log.info("the workflow %s is not run here any more", self.head.path)
        except Left:
            pass

    async def _forget_last_turn(self) -> None:
        """Delete what is left of the last turn if its node died before it had deleted all."""
        keys, store = self.node.keys, self.node.store
        entries = await read_all(store, keys.journal(self.head.path, self.head.turn - 1))
        await delete(store, [entry.key for entry in entries])

    async def _play(self) -> bool:
        """Run the body, and do what follows from its end. Return whether it begins anew."""
        cause, result = self.head.cause, b""
        arguments = await self.answer(partial(self.payloads.read, self.head.arguments))
        patches = {name: name in self.head.patches for name in self._workflow.patches}
        if self._adopted and self.node.queries:
            self.said = await self.answer(self._read_said)  # Also by earlier turns, whose steps are gone.
        calls = Body(patches, self.head.began)
        calls.said.update(self.said)
        self.said = calls.said
        body = PlayedBody(self.node.name, self._workflow.call(arguments), calls, unsure=self._adopted)
        try:
            value = await self.drive(body)
            if cause is None:
                result = self._workflow.encode_result(value)
        except Continued as continued:
            await self._continue(continued.call)
            return True
        except JournalOver:
            pass
        except (Lost, Left, Stuck):
            raise
        except Exception as error:  # noqa: BLE001 - the program's own code runs here
            if cause is None:
                cause = Cause.of(self.node.errors.to_failure(self.answer_of(body, error)))
        finally:
            body.close()
        if cause is None:
            await self.end(status=Status.DONE, result=result)
            return False
        if self.head.pivot:
            raise Stuck(
                f"the run has failed after its pivot {self.head.pivot!r}, so nothing is undone: "
                f"{cause.code}: {cause.message}. Correct the program, then resume the run"
            )
        if self.head.cause is None and self.done:
            await self.move(cause=cause)  # From now on the run only goes back, also in a new version.
        for step in sorted(self.done, key=lambda call: call.position, reverse=True):
            await self._concluded(await self._do(step, f"{self._key(step)}-undo", undoes=True))
        status = Status.CANCELLED if cause.code == Cancelled.code else Status.FAILED
        await self.end(status=status, cause=cause)
        return False

    async def _continue(self, call: ContinueCall) -> None:
        """Let the run begin anew."""
        workflow: Workflow[..., Any] = call.workflow
        if workflow.base != self._workflow.base or self.node.workflows.get(workflow.name) is not workflow:
            raise Stuck(
                f"the run cannot begin anew as {workflow.name!r}: that is no version of "
                f"{self._workflow.base!r} in this program. Start a run of it in a step"
            )
        self._workflow = workflow
        await self.begin_anew(
            workflow=workflow.name,
            patches=workflow.patches,
            arguments=await self.answer(partial(self.payloads.keep, call.arguments)),
        )
        self.done.clear()

    # What the player needs.

    @property
    def only_plays(self) -> bool:
        """Whether the run is being undone."""
        return self.head.cause is not None

    async def find(self, position: str) -> Record | None:
        """Return the record of the call at a position."""
        known = self.journal.records
        found = (known if known is not None else await self.read()).get(f"{self.journal.prefix}{position}")
        return None if found is None else await self._concluded(found[0])

    async def _concluded(self, record: Record) -> Record:
        """Return a record once other databases have committed, too, what the step has decided."""
        if record.global_id:
            others: GlobalTransactions = self.node.bindings[GlobalTransactions]
            try:
                await self.answer(partial(others.conclude, record.global_id))
            except CoterieError as error:
                raise Stuck(str(error)) from error
        return record

    async def interrupted(self, call: StepCall) -> None:
        """Cancel the child that a step does not wait for any more, and return when it is undone."""
        if not isinstance(call.function, Workflow):
            return
        node, key = self.node, self._key(call)
        CURRENT.set(Call(node.name, node.bindings))
        child = path_of(call.function.name, call.function.id_here(StepExecution(self.journal, key, key)))
        with suppress(NotFound):  # It had yet to start.
            with suppress(Conflict):  # After its pivot, it goes forward.
                await self.answer(partial(node.cancel, child))
            if (await node.wait(child)).status is Status.PARKED:
                raise Stuck(f"the run {child}, a child of this one, is parked. Resume it, and then this one")

    def is_same(self, detail: Detail, call: StepCall) -> bool:
        """Return whether a step had the arguments that it has now."""
        return self.payloads.is_mark(detail.arguments, call.digest)

    async def act(
        self, call: StepCall | SleepCall | WaitCall, record: Record | None, *, unsure: bool
    ) -> Record:
        """Do a step, sleep, or wait for a signal; return the record."""
        if record is None and self.said:
            await self.tell()
        if isinstance(call, SleepCall):
            return await self._sleep(call, record)
        if isinstance(call, WaitCall):
            return await self._receive(call)
        if call.pivot and not self.head.pivot:
            await self.move(pivot=call.name)
        return await self._concluded(await self._do(call, self._key(call), unsure=unsure))

    async def _sleep(self, call: SleepCall, record: Record | None) -> Record:
        clock, may_leave = self.node.clock, not self.gathers
        if record is None:
            now = clock.time()
            key, record = self._key(call), Record(call.name, encode(now + call.seconds), encode(Detail(now)))
            if call.seconds > _SHORT_S and may_leave:
                await self._leave_until(now + call.seconds, await self.put(key, record))
            record = await self.write(key, record)
        until = msgspec.msgpack.decode(record.result, type=float)
        while self.head.cause is None and (left_s := until - clock.time()) > 0:
            if left_s > _SHORT_S and may_leave:
                await self._leave_until(until)
            await self._pause(left_s)
        return record

    async def _receive(self, call: WaitCall) -> Record:
        """Take the first signal that has come, or leave the memory of this node until there is one."""
        clock, store, keys = self.node.clock, self.node.store, self.node.keys
        key, place = self._key(call), keys.mail(self.head.path)
        until = clock.time() + (_FOR_EVER_S if call.timeout_s is None else call.timeout_s)
        if call.timeout_s is not None:
            limit = (await self.read()).get(key + UNTIL)
            record = Record("until", encode(until), encode(Detail(clock.time())))
            record = limit[0] if limit is not None else await self.write(key + UNTIL, record)
            until = msgspec.msgpack.decode(record.result, type=float)
        while True:
            entry, now = await self.answer(partial(store.get, place)), clock.time()
            unchanged = Check(place, version_of(entry))
            mail = [] if entry is None else read_signals(entry.value)
            first = next((signal for signal in mail if signal[0] == call.signal.name), None)
            if first is not None or now >= until:
                value = b"" if first is None else await self.payloads.read(first[1])
                record = Record(call.name, value, encode(Detail(now)))
                if first is not None:
                    mail.remove(first)
                left = (Put(place, encode(mail)),) if mail and first else ()
                deletes = (place,) if entry is not None and not mail else ()
                checks = (*self.journal.conditions(key).checks, unchanged)
                puts = (await self.put(key, record), *left)
                if await self.commit(Commit(puts, deletes, checks)) is not None:
                    self.journal.add(key, record)
                    return record
            elif self.gathers:
                await self._pause(min(_LOOK_S, until - now))
                continue
            else:
                head = msgspec.structs.replace(
                    self.head, status=Status.DUE, due=until, owner="", signal=call.signal.name, takeovers=0
                )
                leaving = keys.change(self.head, self.version, head)
                leaving = msgspec.structs.replace(leaving, checks=(*leaving.checks, unchanged))
                if await self.commit(leaving) is not None:
                    raise Left
            await self.check_owned()  # Then another signal has come.

    async def _leave_until(self, due: float, *extra: Put) -> NoReturn:
        """Leave the memory of this node, and come back at `due`, on any node."""
        await self.move(*extra, status=Status.DUE, due=due, owner="", takeovers=0)
        raise Left

    async def _pause(self, seconds: float) -> None:
        """Wait, but not while the node wants to leave."""
        self._check_staying()
        try:
            await self.node.clock.sleep(seconds)
        except asyncio.CancelledError:
            if is_cancelled():
                raise

    def _check_staying(self) -> None:
        if self.node.leaving:
            raise Left

    # One step.

    async def _do(self, call: StepCall, key: str, *, undoes: bool = False, unsure: bool = False) -> Record:
        """Do a step, or undo it, until that succeeds or fails for good; return its record."""
        retry, began = _UNDO if undoes else call.retry or _STEP, self.node.clock.time()
        failed = 0
        while True:
            found = (await self.read()).get(key)
            if found is not None:
                return found[0]
            self._check_staying()
            self._busy += 1
            try:
                return await self._attempt(call, key, failed + 1, began, undoes=undoes)
            except (Lost, Stuck, KeyboardInterrupt, GeneratorExit):
                raise
            except BaseException as error:  # Also `sys.exit()`, which would end one node after the other.
                if is_cancelled():
                    raise
                failure = error
            finally:
                self._busy -= 1
            failed += 1
            unsure = unsure or outcome_of(failure) is Outcome.UNKNOWN
            self.journal.forget()  # The step may have been recorded, and only the answer was lost.
            if isinstance(failure, Parked):
                raise Stuck(f"{failure.message}. Resume that run, and then this one") from None
            told = clipped(f"{type(failure).__name__}: {failure}")
            if failed < retry.attempts and self._may_pass(call.undo if undoes else call.function, failure):
                is_usual = isinstance(failure, SILENT) and failed < _MANY_FAILURES
                level = logging.INFO if is_usual else logging.WARNING
                _log.log(level, "%s of %s has failed and runs again: %s", call.name, self.head.path, told)
                await self._pause(retry.pause_s(failed, self.node.entropy.random(), failure))
            elif undoes:
                raise Stuck(f"the step {call.name!r} could not be undone: {told}") from failure
            elif self.head.pivot and not self._may_go_back(call, failure, unsure=unsure):
                raise Stuck(
                    f"the step {call.name!r} has failed, and after the pivot {self.head.pivot!r} there is no "
                    f"way back: {told}. Mend the cause, and resume the run: then the step is tried again"
                ) from failure
            else:
                await self.interrupted(call)
                cause = Cause.of(self.node.errors.to_failure(failure))
                if unsure and not is_transaction(call.function):  # The outcome of all attempts.
                    cause = msgspec.structs.replace(cause, outcome=Outcome.UNKNOWN)
                return await self._fail(call, key, self._detail(call, failed, began, cause))

    def _may_go_back(self, call: StepCall, error: BaseException, *, unsure: bool) -> bool:
        """Return whether the body may get an error after the pivot: an answer, or that it did not happen."""
        return self.is_declared(error) or (call.pivot and (not unsure or is_transaction(call.function)))

    def _detail(self, call: StepCall, attempts: int, began: float, cause: Cause | None = None) -> Detail:
        now, mark = self.node.clock.time(), self.payloads.mark(call.digest)
        return Detail(now, mark, cause, attempts, max(0.0, now - began))

    async def _attempt(self, call: StepCall, key: str, number: int, began: float, *, undoes: bool) -> Record:
        node = self.node
        function = call.undo if undoes and call.undo else call.function
        name = f"undo {call.name}" if undoes else call.name
        own = None
        if is_transaction(function):
            own = Record(name, b"", encode(self._detail(call, number, began)))
        timeout_s = None if undoes else call.timeout_s
        until = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        execution = StepExecution(self.journal, key, self._key(call), own)
        CURRENT.set(Call(node.name, node.bindings, until, execution=execution))
        working: Any = function(*call.arguments)
        if not asyncio.iscoroutine(working):
            raise Stuck(f"the step {call.name!r} is no `async def` function")
        result, encoded = await within(working, until, lambda: _late(call)), b""
        if not undoes:
            try:
                encoded = call.result.encode(result)
                call.result.decode(encoded)
            except (*UNENCODABLE, InvalidArgument) as error:
                raise Stuck(f"the result of the step {call.name!r} cannot be stored: {error}") from error
        if own is None:
            return await self.write(key, Record(name, encoded, encode(self._detail(call, number, began))))
        record = msgspec.structs.replace(own, result=encoded)
        self.journal.add(key, record)
        return record

    async def _fail(self, call: StepCall, key: str, detail: Detail) -> Record:
        """Record that a step has failed for good."""
        record = Record(call.name, b"", encode(detail))
        if not call.pivot:
            return await self.write(key, record)
        await self.move(await self.put(key, record), pivot="")  # There is a way back again.
        self.journal.add(key, record)
        return record

    def _may_pass(self, function: object, error: BaseException) -> bool:
        """Return whether another attempt may succeed. An error that the app declares is an answer."""
        if self.is_declared(error) or (isinstance(function, Workflow) and isinstance(error, RemoteError)):
            return False  # A child that has failed stays so.
        return not isinstance(error, CoterieError) or isinstance(error, _PASSING)

    def _key(self, call: StepCall | SleepCall | WaitCall) -> str:
        return f"{self.journal.prefix}{call.position}"


def _late(call: StepCall) -> DeadlineExceeded:
    return DeadlineExceeded(f"the step {call.name!r} took longer than {call.timeout_s:g} s")
