"""The identities that `coterie security ca deny` has revoked. All nodes watch their keys in the Store."""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

from ...kernel import follow
from ...ports.store import Batch, Commit, Put, Store

__all__ = ["denied_prefix", "deny", "follow_denied"]


def denied_prefix(app: str) -> str:
    """Return what the keys of an app's revocations begin with."""
    return f"{app}/ca/trust/denied/"


async def deny(store: Store, app: str, identity: str, *, undo: bool = False) -> None:
    """Have all nodes of `app` refuse `identity` and close their connections with it."""
    key = denied_prefix(app) + identity
    await store.commit(Commit(deletes=(key,)) if undo else Commit(puts=(Put(key, b"denied"),)))


async def follow_denied(store: Store, app: str, changed: Callable[[frozenset[str]], None]) -> NoReturn:
    """Pass all denied identities to `changed`, now and after each change. Raises `Unavailable` at the end."""
    prefix, denied = denied_prefix(app), set[str]()

    def apply(batch: Batch) -> None:
        if batch.snapshot:
            denied.clear()
        for change in batch.changes:
            (denied.discard if change.value is None else denied.add)(change.key.removeprefix(prefix))
        changed(frozenset(denied))

    await follow(store, prefix, apply)
