"""Names the transactions of code that may run again without a journal, as a Celery task does.

Like a message in a journal, a call is identified by its function, its arguments, and how often the code has
made that same call. The identity is the key of the call's row in `coterie_step`. No node is needed.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from inspect import Signature
from typing import Any, NamedTuple, Protocol, cast

from ..concurrency.patches import patch_thread_pool_submit, patch_thread_start
from ..concurrency.threads import UNJOURNALED, unjournaled_attempt
from ..replay.commands import Arguments
from .step_rows import StepRow


class ResultFormat(Protocol):
    """Encodes the result of a transaction, so that a later attempt can read it from the step's record."""

    def encode(self, result: Any, /) -> bytes: ...

    def decode(self, encoded: bytes, /) -> object: ...


class Body(NamedTuple):
    """A `@db.transaction` that makes up the whole work. Its record has the key `key`."""

    step: object
    key: str
    results: ResultFormat


class Once:
    """One attempt at the work `key`. Its records are kept for as long as the run with the path `run`."""

    def __init__(self, key: str, run: str) -> None:
        self.key = key
        self.run = run
        self.is_going_on = True
        self.is_first_attempt = False
        """If so, a call that cannot be recorded is still allowed. Most Celery tasks never run again."""
        self.body: Body | None = None
        self.has_committed = False
        """Whether `body` has returned, either with its own result or with that of an earlier attempt."""
        self.reads: list[StepRow] = []
        """The transactions since the last write, which have only read."""
        self._numbers: defaultdict[str, int] = defaultdict(int)
        self._free_keys: defaultdict[str, list[str]] = defaultdict(list)
        self._lock = threading.Lock()

    @contextmanager
    def record_of(
        self, name: str, digests: Sequence[bytes], new_row: Callable[[str], StepRow]
    ) -> Generator[StepRow]:
        """Yield the row for a call of the transaction `name`.

        The first of `digests` is that of its arguments. The others belong to other ways to pass the same
        values, which an earlier attempt may have used.

        If the call fails, the next equal call gets its key. Otherwise a call that succeeded at its second try
        would have another key than in an attempt where the first try succeeds.
        """
        calls = [f"{self.key} {name} {digest.hex()}" for digest in digests]
        keys = [self._take_key(call) for call in calls]
        row, *others = rows = [new_row(key) for key in keys]
        row_keys = [each.key for each in rows]
        row.other_keys = [each.key for each in others]
        used = None
        try:
            yield row
            used = row.key
        finally:
            for call, key, row_key in zip(calls, keys, row_keys, strict=True):
                if row_key != used:
                    self._free_keys[call].append(key)

    def _take_key(self, call: str) -> str:
        with self._lock:
            if self._free_keys[call]:
                return self._free_keys[call].pop()
            self._numbers[call] += 1
            return f"{call} {self._numbers[call] - 1}"


def spellings_of(signature: Signature, given: Arguments) -> Iterator[Arguments]:
    """Yield the ways to pass the same values: by position or by name, with or without the defaults."""
    parameters = signature.parameters
    if any(each.kind in {each.VAR_POSITIONAL, each.VAR_KEYWORD} for each in parameters.values()):
        return
    bound = signature.bind(*given.positional, **given.keywords)
    as_given = dict(bound.arguments)
    bound.apply_defaults()
    fewest = {name: each for name, each in as_given.items() if each != parameters[name].default}
    for values in (as_given, bound.arguments, fewest):
        names = list(values)
        for count in range(len(names) + 1):
            if names[:count] == list(parameters)[:count]:
                positional = tuple(values[name] for name in names[:count])
                yield Arguments(positional, {name: values[name] for name in names[count:]})


def current_once() -> Once | None:
    """Return the attempt that the running code belongs to, also on a thread that the attempt has started."""
    return cast("Once | None", unjournaled_attempt())


@contextmanager
def committing_once(key: str, run: str) -> Generator[None]:
    """Make the `with` block an attempt at the work `key`. See `Once`."""
    patch_thread_pool_submit()
    patch_thread_start()
    once = Once(key, run)
    try:
        with UNJOURNALED.set(once):
            yield
    finally:
        once.is_going_on = False
