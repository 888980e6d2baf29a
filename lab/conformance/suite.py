"""What a conformance suite is, what its checks are written with, and the runner.

A suite holds the checks of one port. Each check is one promise of the port's contract: it gets a new
fixture around the engine under test, and raises if the promise is broken. No test framework is needed.

    from lab.conformance import StoreSuite, run_suite

    report = await run_suite(StoreSuite(), my_store_fixture)
    print(report)
"""

import asyncio
import inspect
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from dataclasses import dataclass
from types import ModuleType
from typing import Any, ClassVar, overload

from coterie.errors import CoterieError, Outcome

HANG_S = 15.0
"""The timeout for an event that a check expects. It only detects hangs, and does not test speed."""
_CHECK_S = 120.0
"""The timeout for a whole check, which may make hundreds of commits on a busy or distant server."""
_POLL_S = 0.005
_QUIET_S = 0.15


@dataclass(frozen=True, kw_only=True, slots=True)
class Check[F]:
    """One promise of a port, and how to see whether an engine keeps it."""

    name: str
    promise: str
    """One sentence: what holds for every engine that conforms."""
    run: Callable[[F], Awaitable[None]]
    """Runs the check. Raises `Violation`, or an unexpected error of the engine, if the check fails."""
    applies: Callable[[F], bool]
    """Whether the engine makes this promise at all, by its declared guarantees."""


@overload
def check[F](function: Callable[[F], Awaitable[None]], /) -> Check[F]: ...
@overload
def check[F](*, when: Callable[[F], bool]) -> Callable[[Callable[[F], Awaitable[None]]], Check[F]]: ...
def check[F](
    function: Callable[[F], Awaitable[None]] | None = None, /, *, when: Callable[[F], bool] | None = None
) -> Check[F] | Callable[[Callable[[F], Awaitable[None]]], Check[F]]:
    """Turn an async function into a `Check`, with the function's name, and its docstring as the promise."""

    def decorate(function: Callable[[F], Awaitable[None]]) -> Check[F]:
        name = function.__name__
        # Under `python -OO` there are no docstrings; the name says the same in fewer words.
        promise = " ".join((inspect.getdoc(function) or name.replace("_", " ")).split())
        return Check(name=name, promise=promise, run=function, applies=when or (lambda _fixture: True))

    return decorate if function is None else decorate(function)


class Suite[F]:
    """The checks of one port, gathered from the modules that define them."""

    port: ClassVar[str]
    """The name of the port."""
    modules: ClassVar[tuple[ModuleType, ...]]

    def checks(self) -> list[Check[F]]:
        """Return every check, in the order of the modules and of the definitions in each."""
        checks: list[Check[F]] = []
        for module in self.modules:
            checks += [value for value in vars(module).values() if isinstance(value, Check)]
        return checks


@dataclass(frozen=True, slots=True)
class Failed:
    """A check that failed, with the error that it raised."""

    name: str
    promise: str
    error: BaseException

    def __str__(self) -> str:
        return f"{self.name}\n  promised: {self.promise}\n  but: {type(self.error).__name__}: {self.error}"


@dataclass(frozen=True, kw_only=True, slots=True)
class Report:
    """The results of one suite on one engine, in the order of the checks."""

    port: str
    passed: tuple[str, ...]
    failed: tuple[Failed, ...]
    not_promised: tuple[str, ...]
    """The names of the checks that were skipped, because the engine does not declare their guarantee."""

    @property
    def ok(self) -> bool:
        """Whether the engine keeps every promise that it makes."""
        return not self.failed

    def __str__(self) -> str:
        counts = f"{self.port}: {len(self.passed)} kept, {len(self.failed)} broken"
        if self.not_promised:
            counts += f", {len(self.not_promised)} not promised ({', '.join(self.not_promised)})"
        return "\n".join([counts, *(str(failed) for failed in self.failed)])


async def run_check[F](
    check: Check[F], factory: Callable[[], AbstractAsyncContextManager[F]], *, timeout_s: float = _CHECK_S
) -> bool:
    """Run one check on a fixture of its own; return False if the engine does not make its promise.

    Raises what the check raised, and `TimeoutError` when it hangs.
    """
    async with factory() as fixture:
        if not check.applies(fixture):
            return False
        async with asyncio.timeout(timeout_s):
            await check.run(fixture)
    return True


async def run_suite[F](
    suite: Suite[F],
    factory: Callable[[], AbstractAsyncContextManager[F]],
    *,
    only: str = "",
    timeout_s: float = _CHECK_S,
    concurrency: int = 8,
) -> Report:
    """Run the checks of `suite` whose names match the pattern `only`, each on a fixture of its own.

    Up to `concurrency` of them run at once, since many do little but wait for a lease to end. The
    fixtures must therefore not share data.
    """
    chosen = [check for check in suite.checks() if re.search(only, check.name)]
    slots = asyncio.Semaphore(concurrency)

    async def attempt(check: Check[F]) -> bool | Exception:
        async with slots:
            try:
                return await run_check(check, factory, timeout_s=timeout_s)
            except Exception as error:  # noqa: BLE001 - whatever it is, it is reported
                return error

    results = await asyncio.gather(*(attempt(check) for check in chosen))
    pairs = list(zip(chosen, results, strict=True))
    return Report(
        port=suite.port,
        passed=tuple(check.name for check, result in pairs if result is True),
        failed=tuple(
            Failed(check.name, check.promise, result)
            for check, result in pairs
            if isinstance(result, Exception)
        ),
        not_promised=tuple(check.name for check, result in pairs if result is False),
    )


# Assertions for checks. `assert` would do nothing under `python -O`.


class Violation(AssertionError):
    """A promise is broken. The message says how."""


def expect(condition: object, message: str) -> None:
    """Raise `Violation` unless `condition` is true."""
    if not condition:
        raise Violation(message)


def expect_equal(actual: object, wanted: object, what: str) -> None:
    """Raise `Violation` unless the two are equal."""
    if actual != wanted:
        raise Violation(f"{what} is {_short(actual)}, not {_short(wanted)}")


@contextmanager
def raises(
    error: type[CoterieError], outcome: Outcome | None = None, *, what: str = "the call"
) -> Iterator[None]:
    """Raise `Violation` unless the `with` block raises `error`, with `outcome` if one is given."""
    try:
        yield
    except error as raised:
        if outcome is not None and raised.outcome is not outcome:
            raise Violation(
                f"{what} raised {error.__name__} with the outcome {raised.outcome}, not {outcome}"
            ) from raised
        return
    except CoterieError as raised:
        raise Violation(f"{what} raised {type(raised).__name__}, not {error.__name__}") from raised
    raise Violation(f"{what} did not raise {error.__name__}")


async def eventually(condition: Callable[[], Awaitable[bool]], what: str) -> None:
    """Wait until `condition` holds."""
    try:
        async with asyncio.timeout(HANG_S):
            while not await condition():  # noqa: ASYNC110 - any engine can be polled; not all can notify
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        raise Violation(f"{what}: not so even after {HANG_S} s") from None


async def settle(measure: Callable[[], int]) -> int:
    """Return `measure()` once it has stayed the same for a moment."""
    loop = asyncio.get_running_loop()
    value = measure()
    since = loop.time()
    while loop.time() - since < _QUIET_S:
        await asyncio.sleep(_POLL_S)
        now = measure()
        if now != value:
            value = now
            since = loop.time()
    return value


@asynccontextmanager
async def background[T](coroutine: Coroutine[Any, Any, T]) -> AsyncIterator[asyncio.Task[T]]:
    """Run `coroutine` as a task during the `with` block, and cancel the task at the end."""
    task = asyncio.ensure_future(coroutine)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.wait([task])


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 200 else f"{text[:200]}…"
