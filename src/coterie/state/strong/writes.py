"""Operations on strong maps that involve several keys: batches, and entries with timers or index records.

Each write is a small transaction, to which `maintain` adds the timers and index records.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from ...errors import Conflict, CoterieError, InvalidArgument, Outcome, TooLarge
from ...kernel import Attempts, Step, current_step
from ...ports.context import current
from ...ports.store import Entry, version_of
from .batches import in_batches, read_many
from .fencing import Fencing
from .transactions import Transaction, Write

if TYPE_CHECKING:
    from .maps import StrongMap

__all__ = ["get_many", "put_many", "transact", "update", "write"]

V = TypeVar("V")


async def transact(
    mapping: StrongMap[Any],
    step: Step | None,
    fence: Fencing | None,
    body: Callable[[Transaction], Awaitable[bytes | None]],
) -> int:
    """Run `body` until its transaction commits; return the revision. `body` returns the step's result."""
    if step is not None and step.result is not None:
        current().acted = True
        return step.version
    binding = mapping._binding()
    async for _ in Attempts(binding.entropy):
        txn = Transaction(binding.store)
        if fence is not None:
            txn.fence(fence)
        result = await body(txn)
        await txn._prepare()
        try:
            return await txn._write(step, result or b"", None)
        except Conflict as error:
            if error.code != Conflict.code:
                raise  # Fenced: no later attempt can succeed.
    raise Conflict(
        f"entries of the map {mapping.name!r} changed during each of {Attempts.MOST} attempts",
        hint="spread the writes over several keys",
    )


async def write(
    mapping: StrongMap[Any],
    verb: str,
    key: str,
    change: Callable[[Transaction], None],
    *,
    expect: int | None,
    fence: Fencing | None,
) -> int:
    """Put or delete one entry."""
    _, stored = mapping.locate(key, "write")

    async def body(txn: Transaction) -> None:
        if expect is not None and version_of(await txn._entry(mapping, stored)) != expect:
            raise mapping._conflict(Conflict(), key, expect)
        change(txn)

    return await transact(mapping, await current_step(f"{verb} {mapping.name}/{key}"), fence, body)


async def update(
    mapping: StrongMap[V],
    key: str,
    change: Callable[[Entry | None], V],
    *,
    ttl_s: float | None,
    step: Step | None,
    fence: Fencing | None,
) -> V:
    """Replace an entry by `change(entry)`. Without `ttl_s`, it keeps its deadline."""
    _, stored = mapping.locate(key, "write")
    values: list[V] = []

    async def body(txn: Transaction) -> bytes:
        values[:] = [change(await txn._entry(mapping, stored))]
        txn.put(mapping, key, values[0], ttl_s=ttl_s)
        txn._maintained[stored] = Write(mapping, ttl_s, keep_ttl=True)
        return txn._puts[stored]

    await transact(mapping, step, fence, body)
    return values[0]


async def get_many(mapping: StrongMap[V], keys: Iterable[str], *, atomic: bool) -> dict[str, V]:
    """Implement `StrongMap.get_many`."""
    if isinstance(keys, str | bytes) or not hasattr(keys, "__iter__"):
        raise InvalidArgument(f"get_many takes a list of keys, not {keys!r:.60}", hint="use get for one key")
    located = {mapping.locate(key)[1]: key for key in keys}
    stored, entries = list(located), list[Entry | None]()

    async def body(txn: Transaction) -> None:
        for key in stored:
            txn._check(mapping, mapping._binding(), key)
        entries[:] = await read_many(txn._store, stored, partial(txn._entry, mapping))

    if atomic:
        await _in_one_commit(transact(mapping, None, None, body))
    else:
        store = mapping._binding().store
        found = await read_many(store, stored, store.get)
        entries += await mapping.all_unexpired([each for each in found if each is not None])
    return {located[each.key]: mapping.decode(each) for each in entries if each is not None}


async def put_many(
    mapping: StrongMap[V], items: Mapping[str, V], ttl_s: float | None, fence: Fencing | None, *, atomic: bool
) -> None:
    """Implement `StrongMap.put_many`."""
    if not hasattr(items, "keys"):
        raise InvalidArgument(f"put_many takes a dict of values by key, not a {type(items).__name__}")
    items, written = dict(items), 0

    async def commit(keys: Sequence[str]) -> None:
        nonlocal written

        async def body(txn: Transaction) -> None:
            for key in keys:
                txn.put(mapping, key, items[key], ttl_s=ttl_s)

        await transact(
            mapping, await current_step(f"put_many {mapping.name}/{min(map(str, keys))}"), fence, body
        )
        written += len(keys)

    if atomic and items:
        return await _in_one_commit(commit(list(items)))
    for key, value in items.items():
        mapping.locate(key, "write")
        mapping.codec.validate(value)
    # An execution must take the same steps when it runs again, but how much fits a commit can change.
    size = mapping._binding().store.guarantees.max_commit_keys if current().execution is None else 1
    try:
        return await in_batches(sorted(items), size, commit)
    except CoterieError as error:
        if written:
            error.outcome = Outcome.UNKNOWN
            error.add_note(f"put_many had written {written} of {len(items)} entries")
        raise


async def _in_one_commit(committing: Awaitable[object]) -> None:
    try:
        await committing
    except TooLarge as error:
        error.hint = error.hint or "with atomic=False, the entries need not fit one commit"
        raise
