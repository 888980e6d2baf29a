"""`Store` on etcd."""

import math
from collections.abc import Iterable
from contextlib import suppress

from coterie._core.engines.common.batching import Batcher
from coterie._core.engines.common.commits import lease_lost, version_conflict
from coterie._core.engines.common.store import BaseStore
from coterie._core.ports.usage import Usage
from coterie.engines.api import Commit, Entry, KeyRange, Page, StoreGuarantees
from coterie.errors import Conflict, LeaseLost, Outcome, Unavailable

from .client import EtcdClient
from .fences import Fences
from .keys import EtcdKeys
from .messages import (
    TXN,
    Compare,
    KeyValue,
    LeaseGrantRequest,
    LeaseRequest,
    LeaseResponse,
    RangeRequest,
    TxnRequest,
    TxnResponse,
    compare_mod,
    compare_older,
    delete_op,
    put_op,
    range_op,
)
from .watch import EtcdWatch

_GRANT = "/etcdserverpb.Lease/LeaseGrant"
_REVOKE = "/etcdserverpb.Lease/LeaseRevoke"
_KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
_MAX_TRIES = 64
_MAX_OPS = 128


class EtcdStore(BaseStore):
    """A Store on etcd. Reads are linearizable, because the member confirms each one with the leader."""

    def __init__(self, client: EtcdClient, guarantees: StoreGuarantees) -> None:
        super().__init__(guarantees)
        self.client: EtcdClient = client
        self.watches: set[EtcdWatch] = set()
        self._keys = EtcdKeys(client.config.prefix)
        self._fences = Fences(f"{client.config.prefix}/f/".encode())
        self._gets: Batcher[str, Entry | None] = Batcher(
            self._get_all, client.config, max_batch=_MAX_OPS, merge_equal=True
        )

    def queues(self) -> Iterable[Usage]:
        """Return the length and the limit of each request queue."""
        yield self._gets.usage("etcd reads")

    async def _get(self, key: str) -> Entry | None:
        return await self._gets.ask(key)

    async def _get_all(self, keys: list[str], _deadline: float) -> list[Entry | None]:
        """Read several keys in one transaction."""
        encoded = [self._keys.encode(key) for key in keys]
        if len(encoded) == 1:
            ranges = [await self.client.read(RangeRequest(key=encoded[0]))]
        else:
            request = TxnRequest(success=[range_op(key) for key in encoded])
            response = await self._transact(request, idempotent=True)
            ranges = [each.response_range for each in response.responses]
        return [self._entry(found.kvs[0]) if found.kvs else None for found in ranges]

    async def _scan(self, prefix: str, after: str, limit: int) -> Page:
        start, end = self._keys.range_of(prefix)
        if after:
            start = max(start, self._keys.encode(after) + b"\0")
        if start >= end:
            start = self._keys.encode("")
            end = start + b"\0"  # An empty range, for the revision.
        found = await self.client.read(RangeRequest(key=start, range_end=end, limit=limit))
        entries = tuple(self._entry(kv) for kv in found.kvs)
        return Page(entries, found.header.revision, more=found.more)

    async def _commit(self, commit: Commit) -> int:
        compares = [compare_mod(self._keys.encode(check.key), check.version) for check in commit.checks]
        compares += [self._compare_range(read) for read in commit.ranges]
        writes = [put_op(self._keys.encode(put.key), put.value, put.lease) for put in commit.puts]
        writes += [delete_op(self._keys.encode(key)) for key in commit.deletes]
        # If a comparison fails, the transaction reads what was compared.
        reads = [range_op(self._keys.encode(check.key), keys_only=True) for check in commit.checks]
        reads += [range_op(self._fences.key(fence.name)) for fence in commit.fences]
        before: list[Compare] | None = None
        for _ in range(_MAX_TRIES):
            fenced, tokens = self._fences.operations(commit.fences)
            if commit.ranges and fenced == before:
                raise Conflict("a key was added to a range that the transaction read")
            before = fenced
            request = TxnRequest(compare=compares + fenced, success=writes + tokens, failure=reads)
            response = await self._transact(request, idempotent=not (writes or tokens))
            if response.succeeded:
                self._fences.committed(commit.fences, response.header.revision)
                return response.header.revision
            self._check_refusal(commit, response)
        raise Unavailable(
            f"cannot commit: too many concurrent changes of its fences in {_MAX_TRIES} attempts",
            outcome=Outcome.NOT_APPLIED,
        )

    async def _transact(self, request: TxnRequest, *, idempotent: bool) -> TxnResponse:
        response = await self.client.call(TXN, request.SerializeToString(), idempotent=idempotent)
        return TxnResponse.FromString(response)

    def _compare_range(self, read: KeyRange) -> Compare:
        start, end = self._keys.range_of(read.prefix)
        if read.last:
            end = self._keys.encode(read.last) + b"\0"
        return compare_older(start, end, read.revision)

    def _check_refusal(self, commit: Commit, response: TxnResponse) -> None:
        """Raise `Fenced` or `Conflict` if a failed commit has a stale token or a wrong version of a key."""
        ranges = [each.response_range for each in response.responses]
        found = [read.kvs[0] if read.kvs else None for read in ranges]
        checked = found[: len(commit.checks)]
        fenced = found[len(commit.checks) :]
        for fence, entry in zip(commit.fences, fenced, strict=True):
            self._fences.read(fence, entry)
        for check, entry in zip(commit.checks, checked, strict=True):
            version = 0 if entry is None else entry.mod_revision
            if version != check.version:
                raise version_conflict(check.key, check.version, version)

    async def _grant(self, ttl_s: float) -> int:
        request = LeaseGrantRequest(ttl=math.ceil(ttl_s))
        # The call may be repeated: the server expires a lease whose id was lost.
        response = await self.client.call(_GRANT, request.SerializeToString())
        return LeaseResponse.FromString(response).id

    async def _renew(self, lease: int) -> None:
        request = LeaseRequest(id=lease)
        response = await self.client.call(_KEEP_ALIVE, request.SerializeToString(), stream=True)
        if LeaseResponse.FromString(response).ttl <= 0:
            raise lease_lost(lease)

    async def _revoke(self, lease: int) -> None:
        with suppress(LeaseLost):
            await self.client.call(_REVOKE, LeaseRequest(id=lease).SerializeToString())

    def _watch(self, prefix: str) -> EtcdWatch:
        return EtcdWatch(self.client, self._keys, prefix, running=self.watches, check=self.check)

    async def close(self) -> None:
        self._closed = True
        for watch in list(self.watches):
            watch.interrupt()
        self.watches.clear()

    def _entry(self, kv: KeyValue) -> Entry:
        return Entry(self._keys.decode(kv.key), kv.value, kv.mod_revision, kv.lease)
