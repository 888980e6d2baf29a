"""Stores records as Consul's key-value entries.

An entry's `ModifyIndex` is the record's version, and its `Flags` hold the lease. Each `TransactionPlan`
becomes one request to the `txn` endpoint.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from http import HTTPStatus

import msgspec

from coterie.engines.api import Entropy
from coterie.errors import CorruptData, InvalidConfiguration, Outcome, PermissionDenied, TooLarge, Unavailable

from ..records import END, KEY, ConditionFailed, StoredRecord, TransactionPlan
from ..records.server import TOUCH, RecordWrite
from ..records.small import common_prefix, escaped, unescaped
from .client import ConsulClient, ConsulConfig, denied

_REVISION_KEY = b"r"
"""The key of a record that every writing transaction overwrites, so its version is the Store's revision."""
_NONCE_BYTES = 8
"""The number of random bytes before each value. Without them, rewriting a value would keep its index."""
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


class _TxnResponse(msgspec.Struct, rename="pascal"):
    results: list[dict[str, _Pair]] | None
    errors: list[_Error] | None


class _Agent(msgspec.Struct, rename="pascal"):
    debug_config: dict[str, object] = {}


class Consul:
    """Implements `RecordServer` on Consul's key-value store."""

    checks_ranges: bool = False

    def __init__(self, config: ConsulConfig, entropy: Entropy) -> None:
        self._config = config
        self._entropy = entropy
        self._client = ConsulClient(config, entropy)

    async def describe(self) -> tuple[int, bool]:
        """Return how many servers vote, and whether they keep their data only in memory."""
        peers = (await self._client.request("status/peers")).body
        try:
            return len(msgspec.json.decode(peers, type=list[str])), await self._is_dev()
        except msgspec.DecodeError:
            raise InvalidConfiguration(
                f"{self._config.server_name} sent an invalid response for a Consul server"
            ) from None

    async def _is_dev(self) -> bool:
        try:
            about = (await self._client.request("agent/self")).body
        except PermissionDenied:  # Nobody protects a development server with ACLs.
            return False
        return bool(msgspec.json.decode(about, type=_Agent).debug_config.get("DevMode"))

    async def prepare(self) -> None:
        """Create the revision record. Raises `CorruptData` if the prefix holds another program's data."""
        if not await self._txn([_Step("get-tree", self._name(_REVISION_KEY))]):
            for pair in await self._txn([_Step("get-tree", f"{self._config.prefix}/")]):
                _record(pair)
            await self._txn([self._write(_REVISION_KEY, TOUCH)])

    async def get(self, keys: Sequence[bytes]) -> list[StoredRecord | None]:
        # The verb `get` fails for an absent key. A name ends with a dot, and so is the only one in its tree.
        pairs, _ = await self._read([self._name(key) for key in keys])
        found = {each.key: each for each in map(_record, pairs)}
        return [found.get(key) for key in keys]

    async def scan(self, start: bytes, end: bytes, limit: int | None) -> tuple[list[StoredRecord], int]:
        # Consul cannot page, so this reads the whole tree that contains the range.
        pairs, revision = await self._read([self._tree(common_prefix(start, end))])
        return sorted(each for each in map(_record, pairs) if start <= each.key < end)[:limit], revision

    async def owned(self, lease: int) -> list[StoredRecord]:
        pairs, _ = await self._read([self._tree(KEY)])
        return [_record(each) for each in pairs if each.flags == lease]

    async def states(self, prefix: bytes) -> AsyncGenerator[tuple[list[StoredRecord], int]]:
        """Yield a scan whenever the prefix may have changed.

        For a prefix without keys, Consul's index is that of the latest write by any program. So a scan that
        finds no change is followed by a pause.
        """
        index = 0
        before = None
        while True:
            records, revision = await self.scan(prefix, prefix + END, None)
            yield records, revision
            if records == before:
                await asyncio.sleep(_FALSE_ALARM_S)
            before = records
            query = f"keys&separator=:&index={max(revision, index)}&wait={_WAIT_S}s"
            response = await self._client.request(f"kv/{self._tree(prefix)}?{query}", wait_s=_WAIT_S)
            index = response.revision

    async def apply(self, plan: TransactionPlan) -> int:
        steps = [
            _Step("check-index" if version else "check-not-exists", self._name(key), version)
            for key, version in plan.guards.items()
        ]
        steps += [_Step("get", self._name(key)) for key in plan.present]
        steps += [self._write(key, write) for key, write in plan.writes.items()]
        if plan.writes:
            steps.append(self._write(_REVISION_KEY, TOUCH))
        else:
            steps.append(_Step("get", self._name(_REVISION_KEY)))
        if len(steps) > _MAX_STEPS:
            raise TooLarge(
                f"a commit to Consul must have at most {_MAX_STEPS} operations, including its leases and "
                "fences"
            )
        pairs = await self._txn(steps, [*plan.guards, *plan.present])
        return pairs[-1].modify_index

    async def close(self) -> None:
        await self._client.close()

    async def _read(self, trees: list[str]) -> tuple[list[_Pair], int]:
        # Consul omits the entries that a token may not read. A missing revision record reveals that.
        pairs = await self._txn(
            [*(_Step("get-tree", each) for each in trees), _Step("get", self._name(_REVISION_KEY))]
        )
        if not pairs or pairs[-1].key != self._name(_REVISION_KEY):
            raise denied(self._config)
        return pairs[:-1], pairs[-1].modify_index

    async def _txn(self, steps: list[_Step], conditions: Sequence[bytes] = ()) -> list[_Pair]:
        """Run a transaction, and return its entries. `conditions` are the keys that its first steps check."""
        status, body, _ = await self._client.request(
            "txn?consistent", msgspec.json.encode([{"KV": s} for s in steps])
        )
        if status == HTTPStatus.NOT_FOUND:
            raise InvalidConfiguration(
                f"{self._config.server_name} sent an invalid response for a Consul server"
            )
        answer = msgspec.json.decode(body, type=_TxnResponse)
        errors = answer.errors
        if errors:
            if any("Permission denied" in each.what for each in errors):
                raise denied(self._config)
            if errors[0].op_index < len(conditions):
                raise ConditionFailed(conditions[errors[0].op_index])
            raise Unavailable(errors[0].what, outcome=Outcome.NOT_APPLIED)
        return [each["KV"] for each in answer.results or ()]

    def _write(self, key: bytes, write: RecordWrite | None) -> _Step:
        if write is None:
            return _Step("delete", self._name(key))
        value = self._entropy.secret(_NONCE_BYTES) + write.value
        return _Step("set", self._name(key), value=value, flags=write.lease)

    def _tree(self, prefix: bytes) -> str:
        """Return the Consul prefix that matches all records whose keys start with `prefix`."""
        return f"{self._config.prefix}/{escaped(prefix)}"

    def _name(self, key: bytes) -> str:
        return f"{self._config.prefix}/{escaped(key)}."


def _record(pair: _Pair) -> StoredRecord:
    if not pair.key.endswith("."):
        raise CorruptData(
            f"{pair.key!r:.100} in Consul was not written by Coterie", hint="use another prefix"
        )
    key = unescaped(pair.key.partition("/")[2][:-1])
    return StoredRecord(key, (pair.value or b"")[_NONCE_BYTES:], pair.modify_index, pair.flags)
