"""Records in Consul: `ModifyIndex` is the version, `Flags` the lease, and a plan one `txn`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from http import HTTPStatus

import msgspec

from coterie.engines.api import Entropy
from coterie.errors import CorruptData, InvalidConfiguration, Outcome, PermissionDenied, TooLarge, Unavailable

from ..records import END, KEY, ConditionFailed, StoredRecord, TransactionPlan
from ..records.small import escaped, shared_start, unescaped
from .client import ConsulClient, ConsulConfig, denied

__all__ = ["Consul"]

_LAST = b"r"
"""Every plan overwrites this record, without comparing it. Its version is the revision, also of deletes."""
_NONCE = 8
"""Each value begins with so many random bytes: Consul keeps the old index if a value has not changed."""
_MAX_STEPS = 64
_WAIT_S = 60
_FALSE_ALARM_S = 0.25


class _Step(msgspec.Struct, rename="pascal", omit_defaults=True):
    verb: str
    key: str
    index: int = 0
    value: bytes = b""
    flags: int = 0


class _Pair(msgspec.Struct, rename="pascal"):
    key: str
    modify_index: int
    flags: int = 0
    value: bytes | None = None


class _Error(msgspec.Struct, rename="pascal"):
    op_index: int
    what: str


class _Answer(msgspec.Struct, rename="pascal"):
    results: list[dict[str, _Pair]] | None
    errors: list[_Error] | None


class _Agent(msgspec.Struct, rename="pascal"):
    debug_config: dict[str, object] = {}


class Consul:
    """`Server` on the key-value store of Consul."""

    checks_ranges: bool = False

    def __init__(self, config: ConsulConfig, entropy: Entropy) -> None:
        self._config = config
        self._entropy = entropy
        self._client = ConsulClient(config, entropy)

    async def describe(self) -> tuple[int, bool]:
        """Return how many servers vote, and whether they keep all in memory."""
        peers = (await self._client.ask("status/peers")).body
        try:
            return len(msgspec.json.decode(peers, type=list[str])), await self._is_dev()
        except msgspec.DecodeError:
            raise InvalidConfiguration(f"{self._config.server_name} does not answer as Consul does") from None

    async def _is_dev(self) -> bool:
        try:
            about = (await self._client.ask("agent/self")).body
        except PermissionDenied:  # Nobody protects a development server with ACLs.
            return False
        return bool(msgspec.json.decode(about, type=_Agent).debug_config.get("DevMode"))

    async def prepare(self) -> None:
        """Write the record that all reads require. Raises `CorruptData` if the place is another program's."""
        if not await self._txn([_Step("get-tree", self._name(_LAST))]):
            for pair in await self._txn([_Step("get-tree", f"{self._config.prefix}/")]):
                _record(pair)
            await self._txn([self._write(_LAST, (b"", 0))])

    async def get(self, keys: Sequence[bytes]) -> list[StoredRecord | None]:
        # The verb `get` fails for an absent key. A name ends with a dot, and so is the only one in its tree.
        pairs, _ = await self._read([self._name(key) for key in keys])
        found = {each.key: each for each in map(_record, pairs)}
        return [found.get(key) for key in keys]

    async def scan(self, start: bytes, end: bytes, limit: int | None) -> tuple[list[StoredRecord], int]:
        pairs, revision = await self._read([self._name(shared_start(start, end))[:-1]])  # It cannot page.
        return sorted(each for each in map(_record, pairs) if start <= each.key < end)[:limit], revision

    async def owned(self, lease: int) -> list[StoredRecord]:
        pairs, _ = await self._read([self._name(KEY)[:-1]])
        return [_record(each) for each in pairs if each.flags == lease]

    async def states(self, prefix: bytes) -> AsyncGenerator[tuple[list[StoredRecord], int], None]:
        """Yield a scan whenever the prefix may have changed.

        For a prefix without keys, Consul's index is that of the latest write by any program. So a scan that
        finds no change is followed by a pause.
        """
        index, before = 0, None
        while True:
            records, revision = await self.scan(prefix, prefix + END, None)
            yield records, revision
            if records == before:
                await asyncio.sleep(_FALSE_ALARM_S)
            before, query = records, f"keys&separator=:&index={max(revision, index)}&wait={_WAIT_S}s"
            index = (await self._client.ask(f"kv/{self._name(prefix)[:-1]}?{query}", wait_s=_WAIT_S)).revision

    async def apply(self, plan: TransactionPlan) -> int:
        steps = [
            _Step("check-index" if version else "check-not-exists", self._name(key), version)
            for key, version in plan.guards.items()
        ]
        steps += [_Step("get", self._name(key)) for key in plan.present]
        steps += [self._write(key, write) for key, write in plan.writes.items()]
        steps.append(self._write(_LAST, (b"", 0)) if plan.writes else _Step("get", self._name(_LAST)))
        if len(steps) > _MAX_STEPS:
            raise TooLarge(f"with its leases and fences, a commit to Consul has over {_MAX_STEPS} steps")
        return (await self._txn(steps, [*plan.guards, *plan.present]))[-1].modify_index

    async def close(self) -> None:
        await self._client.close()

    async def _read(self, trees: list[str]) -> tuple[list[_Pair], int]:
        # Consul hides what a token may not read as if it were absent. But then it hides the last record, too.
        pairs = await self._txn(
            [*(_Step("get-tree", each) for each in trees), _Step("get", self._name(_LAST))]
        )
        if not pairs or pairs[-1].key != self._name(_LAST):
            raise denied(self._config)
        return pairs[:-1], pairs[-1].modify_index

    async def _txn(self, steps: list[_Step], conditions: Sequence[bytes] = ()) -> list[_Pair]:
        """Return the records that the steps name. The first steps are `conditions` on these keys."""
        status, body, _ = await self._client.ask(
            "txn?consistent", msgspec.json.encode([{"KV": s} for s in steps])
        )
        if status == HTTPStatus.NOT_FOUND:
            raise InvalidConfiguration(f"{self._config.server_name} does not answer as Consul does")
        answer = msgspec.json.decode(body, type=_Answer)
        if errors := answer.errors:
            if any("Permission denied" in each.what for each in errors):
                raise denied(self._config)
            if errors[0].op_index < len(conditions):
                raise ConditionFailed(conditions[errors[0].op_index])
            raise Unavailable(errors[0].what, outcome=Outcome.NOT_APPLIED)
        return [each["KV"] for each in answer.results or ()]

    def _write(self, key: bytes, write: tuple[bytes, int] | None) -> _Step:
        if write is None:
            return _Step("delete", self._name(key))
        return _Step("set", self._name(key), value=self._entropy.secret(_NONCE) + write[0], flags=write[1])

    def _name(self, key: bytes) -> str:
        return f"{self._config.prefix}/{escaped(key)}."


def _record(pair: _Pair) -> StoredRecord:
    if not pair.key.endswith("."):
        raise CorruptData(f"{pair.key!r:.100} in Consul is not Coterie's", hint="use another prefix")
    key = unescaped(pair.key.partition("/")[2][:-1])
    return StoredRecord(key, (pair.value or b"")[_NONCE:], pair.modify_index, pair.flags)
