"""How a process writes to a map that has indexes which only another version of the program declares.

It cannot compute their terms. So it marks its entries as pending in the same commit, and the next lookup
indexes them. For a unique index that would be too late. It asks a node that declares the index what the
commit has to write and check instead. If none runs, it cannot put entries.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec.structs import replace

from ...errors import AlreadyExists, CoterieError, Outcome, Unavailable
from ...kernel import Runtime
from ...kernel.commits import size_of
from ...kernel.membership import Member, MembershipBlock
from ...kernel.questions import Question
from ...kernel.table import Table
from ...ports.store import Commit, Put
from .fencing import unapplied
from .index_records import IndexKeys
from .layout import INDEX, UNIQUE, Tags
from .values import MapValues

__all__ = ["CLAIM_TERMS", "ForeignIndexes"]

CLAIM_TERMS = Question[tuple[str, Commit], Commit | str]("claim_terms")
"""The question to a node that declares a unique index. `IndexBinding.amendment` answers it."""
_MAX_ASKED = 3
_ASK_S = 2.0


class _Foreign(NamedTuple):
    path: str
    keys: IndexKeys
    unique: bool
    enforcers: list[str]
    """The addresses of the nodes that declare it as unique."""


class ForeignIndexes:
    """The indexes in the layout that this process does not declare, or not as unique. An `Amender`."""

    def __init__(self, runtime: Runtime, maps: Iterable[MapValues[Any]]) -> None:
        self._runtime = runtime
        self._maps = {each.name: each for each in maps}
        self._membership = runtime.block(MembershipBlock)
        self._tags: Tags | None = None
        self._indexes: list[_Foreign] = []
        self._membership.followers.append(self._forget)

    def _forget(self, _event: object = None) -> None:
        self._tags = None

    async def _load(self, tags: Tags) -> list[_Foreign]:
        runtime = self._runtime
        paths = [
            f"{name}/{tag.removeprefix(INDEX)}"
            for name in self._maps
            for tag in tags.get(name, ())
            if tag.startswith(INDEX)
        ]
        members = seen = self._membership.members
        if not set(paths).issubset(runtime.indexes):  # After a pause, the local view may be out of date.
            table = Table(runtime.ports.store, f"{runtime.app.name}/member/", Member, "a member")
            members = (await unapplied(table.all())).values()
        found = list[_Foreign]()
        declared = [*runtime.indexes, *(path for m in members if m.address for path in m.indexes)]
        enforced = {path.partition(".")[0] for path in declared if path.endswith(UNIQUE)}
        for path in (each for each in paths if not each.endswith(UNIQUE)):
            enforcers = [m.address for m in members if m.address and path + UNIQUE in m.indexes]
            # Another version of a unique index takes its place.
            unique = bool(enforcers) or (path + UNIQUE in paths and path.partition(".")[0] not in enforced)
            if (path + UNIQUE if unique else path) not in runtime.indexes:
                name, _, id_ = path.partition("/")
                keys = IndexKeys(runtime.app.name, self._maps[name], id_)
                found.append(_Foreign(path, keys, unique, enforcers))
        if seen == self._membership.members:
            self._tags, self._indexes = tags, found
        return found

    async def amend(self, commit: Commit, tags: Tags, max_keys: int) -> Commit:
        """Return `commit` with what the indexes need. Raises `AlreadyExists` if one of them refuses it."""
        indexes = self._indexes if tags is self._tags else await self._load(tags)
        if not indexes:
            return commit
        original, marked = commit, list[_Foreign]()
        for index in indexes:
            if index.unique and any(put.key.startswith(index.keys.entries) for put in commit.puts):
                commit = _joined(commit, await self._ask(index, original))
            else:
                marked.append(index)
        markers = _markers(marked, commit, combined=False)
        if size_of(commit) + len(markers) > max_keys:
            markers = _markers(marked, commit, combined=True)
        return replace(commit, puts=commit.puts + markers)

    async def repairs(self, commit: Commit, tags: Tags) -> tuple[Put, ...]:
        """Return the markers for the entries of a commit that was delayed while an index was added."""
        return _markers(await self._load(tags), commit, combined=True)

    async def _ask(self, index: _Foreign, commit: Commit) -> Commit:
        runtime, answer = self._runtime, None
        puts = tuple(put for put in commit.puts if put.key.startswith(index.keys.entries))
        deletes = tuple(key for key in commit.deletes if key.startswith(index.keys.entries))
        body = index.path, Commit(puts, deletes)
        first = runtime.ports.entropy.randbelow(len(index.enforcers) or 1)
        for address in (index.enforcers[first:] + index.enforcers[:first])[:_MAX_ASKED]:
            with suppress(CoterieError):
                answer = await CLAIM_TERMS.ask(runtime.channels[address], body, timeout_s=_ASK_S)
            if isinstance(answer, Commit):
                return answer
            if answer:
                # The refusal means nothing if the writer has read stale values.
                await unapplied(
                    runtime.ports.store.commit(Commit(checks=commit.checks, ranges=commit.ranges))
                )
                raise AlreadyExists(answer, hint="use another value")
        self._forget()
        raise Unavailable(
            f"this program does not declare the unique index {index.path}, and no node that does answers",
            hint="try again, start such a node, or upgrade this process; "
            f"`coterie maps drop-index TARGET {index.path} --only-unique` allows duplicates",
            outcome=Outcome.NOT_APPLIED,
        )


def _markers(indexes: Iterable[_Foreign], commit: Commit, *, combined: bool) -> tuple[Put, ...]:
    markers, keys = list[Put](), [*(put.key for put in commit.puts), *commit.deletes]
    for index in indexes:
        written = [key for key in keys if key.startswith(index.keys.entries)]
        markers += index.keys.markers(written, combined=combined)
    return tuple(markers)


def _joined(commit: Commit, added: Commit) -> Commit:
    """Merge two commits. If they have read different versions of a key, the older one fails the check."""
    checks = tuple(dict.fromkeys(commit.checks + added.checks))
    puts = {put.key: put for put in commit.puts + added.puts}
    deletes = tuple(key for key in dict.fromkeys(commit.deletes + added.deletes) if key not in puts)
    return replace(commit, puts=tuple(puts.values()), deletes=deletes, checks=checks)
