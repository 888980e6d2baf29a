"""Fenced writes, which succeed only while the writer holds a lease."""

from collections.abc import Awaitable, Sequence
from typing import Protocol

import msgspec

from ..cluster.leases import QUEUE_FENCE
from ..concurrency.threads import OCCUPIED
from ..errors import Conflict, Fenced, Outcome, Unavailable
from ..ports.context import acting
from ..ports.store import Check, Commit, Fence, Store, version_of
from ..storage.reading import read_all


class HeldLease(Protocol):
    """The interface of a lease, such as one from `app.lock`."""

    @property
    def _checks(self) -> tuple[Check, ...]:
        """Checks that succeed for exactly as long as the lease is held."""
        ...

    @property
    def fences(self) -> tuple[Fence, ...]:
        """Fences that reject all earlier holders once this holder has committed with them."""
        ...


type Fencing = HeldLease | Fence
"""The type of `fence=`: a lease, or its name and token as a `coterie.types.Fence`."""


def conditions(fence: Fencing) -> tuple[tuple[Check, ...], tuple[Fence, ...]]:
    """Return the checks and fences that a commit under `fence` must have."""
    if isinstance(fence, Fence):
        return (), (fence,)
    return fence._checks, fence.fences


class _CombinedLeases(msgspec.Struct, frozen=True):
    """The combined conditions of several leases."""

    _checks: tuple[Check, ...]
    fences: tuple[Fence, ...]


def enclosing_leases(store: Store) -> list[HeldLease]:
    """Return the leases of the locks whose `with` blocks the current code is in. They fence its writes."""
    return [lease for occupants in OCCUPIED.get() if (lease := occupants.fence(store)) is not None]


def all_of(leases: Sequence[Fencing]) -> Fencing | None:
    """Return a lease that is held for as long as all of `leases` are, or None if `leases` is empty."""
    if len(leases) < 2:
        return leases[0] if leases else None
    every = [conditions(lease) for lease in leases]
    checks = tuple(dict.fromkeys(check for checks, _ in every for check in checks))
    fences = tuple(dict.fromkeys(fence for _, fences in every for fence in fences))
    return _CombinedLeases(checks, fences)


async def commit_fenced(store: Store, commit: Commit, fence: Fencing | None) -> int:
    """Commit under `fence`. Raises `Fenced` if the lease has ended, and `Conflict` if another check fails."""
    committing = store.commit(commit) if fence is None else _commit(store, commit, fence)
    return await (acting(committing) if commit.puts or commit.deletes else committing)


async def _commit(store: Store, commit: Commit, fence: Fencing) -> int:
    checks, given = conditions(fence)
    fences: tuple[Fence, ...] = ()
    for each in given:
        queue = each.name.removeprefix(QUEUE_FENCE)
        if queue == each.name:
            fences += (each,)
        elif not any(check.version == each.token and check.key.startswith(queue) for check in checks):
            checks += (await _check_of_holder(store, queue, each.token),)
    try:
        return await store.commit(
            msgspec.structs.replace(commit, checks=commit.checks + checks, fences=commit.fences + fences)
        )
    except Fenced:
        raise
    except Conflict as error:
        for check in checks:
            try:
                version = version_of(await store.get(check.key))
            except Unavailable as unavailable:
                # The commit was refused; only the reason is unknown.
                unavailable.outcome = Outcome.NOT_APPLIED
                raise
            if version != check.version:
                raise _lease_ended(check.version) from error
        raise


async def _check_of_holder(store: Store, queue: str, token: int) -> Check:
    """Return the check for a token that was passed without its lease. Raises `Fenced` if the lease ended."""
    for entry in await mark_not_applied(read_all(store, queue)):
        if entry.version == token:
            return Check(entry.key, token)
    raise _lease_ended(token)


def _lease_ended(token: int) -> Fenced:
    return Fenced(
        f"the lease with the token {token} has ended: the writer no longer holds it",
        hint="acquire the lock again, and read the data again before you write",
    )


async def mark_not_applied[T](read: Awaitable[T]) -> T:
    """Await an operation that changes no application data, and mark any `Unavailable` as not applied."""
    try:
        return await read
    except Unavailable as error:
        error.outcome = Outcome.NOT_APPLIED
        raise
