"""Names the transactions of code that may run again without a journal, as a Celery task does.

Like a message in a journal, a call is identified by its function, its arguments, and how often the code has
made that same call. The identity is the key of the call's row in `coterie_step`. No node is needed.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from inspect import Signature
from itertools import chain, combinations
from typing import Any, NamedTuple, Protocol, cast

from ..concurrency.patches import patch_thread_pool_submit, patch_thread_start
from ..concurrency.threads import UNJOURNALED, unjournaled_attempt
from ..replay.commands import Arguments
from .step_rows import StepRow

_MAX_OPTIONAL = 6
"""Each parameter that has its default value doubles the ways to write a call."""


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
    bound = signature.bind(*given.positional, **given.keywords)
    as_given = {*bound.arguments, *given.keywords}
    bound.apply_defaults()
    parameters = signature.parameters.values()
    by_position = [each.name for each in parameters if each.kind < each.VAR_POSITIONAL]
    further = bound.args[len(by_position) :]
    values = dict(zip(by_position, bound.args, strict=False)) | bound.kwargs
    optional = [each.name for each in parameters if each.name in values and values[each.name] == each.default]
    for name in set(optional[_MAX_OPTIONAL:]) - as_given:
        del values[name]
    del optional[_MAX_OPTIONAL:]
    for omitted in chain.from_iterable(combinations(optional, size) for size in range(len(optional) + 1)):
        names = [name for name in values if name not in omitted]
        for count in range(len(by_position) if further else 0, len(by_position) + 1):
            if names[:count] == by_position[:count]:
                positional = (*(values[name] for name in names[:count]), *further)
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
