"""Names the transactions of code that may run again without a journal, as a Celery task does.

Like a message in a journal, a call is identified by its function, its arguments, and how often the code has
made that same call. The identity is the key of the call's row in `coterie_step`. No node is needed.
"""

from collections import defaultdict
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any, NamedTuple, Protocol, cast

from ..concurrency.patches import patch_thread_pool_submit, patch_thread_start
from ..concurrency.threads import UNJOURNALED, unjournaled_attempt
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
        self._numbers: defaultdict[str, Iterator[int]] = defaultdict(count)
        self._failed_keys: defaultdict[str, list[str]] = defaultdict(list)

    @contextmanager
    def key_of(self, name: str, digest: bytes) -> Generator[str]:
        """Yield the key for a call of the transaction `name`, whose arguments have this digest.

        If the call fails, the next equal call gets its key. Otherwise a call that succeeded at its second try
        would have another key than in an attempt where the first try succeeds.
        """
        call = f"{self.key} {name} {digest.hex()}"
        failed_keys = self._failed_keys[call]
        key = failed_keys.pop() if failed_keys else f"{call} {next(self._numbers[call])}"
        try:
            yield key
        except BaseException:
            failed_keys.append(key)
            raise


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
