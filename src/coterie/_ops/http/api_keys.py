"""API keys, sessions and login links: random bearer secrets of which only a hash is stored."""

import hashlib
import hmac
import re
from contextlib import suppress

import msgspec

from coterie._core.errors import Conflict, NotFound, PermissionDenied, Unavailable
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import Principal
from coterie._core.ports.store import ABSENT
from coterie._core.ranges import DAY_S
from coterie._core.storage.table import Row

from ..admin.key_records import LAST_USED_INTERVAL_S, PREFIXES, ApiKey, KeyKind, key_table

__all__ = ["ApiKey", "ApiKeys"]


class ApiKeys:
    """Creates, verifies and revokes the keys of one kind. An API key looks like `ck_ID_SECRET`.

    Nothing is cached, so a revocation takes effect immediately.
    """

    def __init__(self, runtime: Runtime, kind: KeyKind = "API key") -> None:
        self._ports = runtime.ports
        self._store = runtime.ports.store
        self._kind = kind
        self._keys = key_table(runtime, kind)
        self._format = re.compile(PREFIXES[kind] + "_([0-9a-f]{16})_[0-9a-f]{64}")

    async def create(self, principal: Principal, ttl_s: float) -> str:
        """Create a key and return it. Only its hash is stored, so the key cannot be retrieved later."""
        id_ = self._ports.entropy.secret(8).hex()
        now = self._ports.clock.time()
        text = f"{PREFIXES[self._kind]}_{id_}_{self._ports.entropy.secret(32).hex()}"
        key = ApiKey(id_, _digest(text), principal, now, now + ttl_s)
        lease = 0 if self._kind == "API key" else await self._store.grant(ttl_s + 60)
        await self._store.commit(self._keys.put(id_, key, expect=ABSENT, lease=lease))
        return text

    async def verify(self, text: str, *, consume: bool = False) -> ApiKey:
        """Return the record of a key, or raise `PermissionDenied`. Only one caller can `consume` a key."""
        unknown = PermissionDenied(f"the {self._kind} is unknown, used up or revoked")
        found = self._format.fullmatch(text)
        row = await self._keys.get(found[1]) if found else None
        if row is None:
            raise unknown
        key = row.value
        now = self._ports.clock.time()
        if not hmac.compare_digest(key.digest, _digest(text)):
            raise unknown
        if now >= key.expires:
            if self._kind == "API key" and now - key.last_refused > LAST_USED_INTERVAL_S:
                await self._try_to_update(row, msgspec.structs.replace(key, last_refused=now))
            raise PermissionDenied(f"the {self._kind} has expired")
        if consume:
            try:
                await self._store.commit(self._keys.delete(row.key, expect=row.version))
            except Conflict:
                raise unknown from None
        elif self._kind == "API key" and now - key.last_used > LAST_USED_INTERVAL_S:
            await self._try_to_update(row, msgspec.structs.replace(key, last_used=now))
        return key

    async def _try_to_update(self, row: Row[ApiKey], key: ApiKey) -> None:
        # The version check keeps this write from restoring a revoked key.
        with suppress(Conflict, Unavailable):
            await self._store.commit(self._keys.put(row.key, key, expect=row.version))

    async def renew(self, place: str) -> float | None:
        """Extend the key stored at `place` to its full lifetime if a renewal is due.

        Returns the new expiry time, or None if the key was not renewed.
        """
        row = await self._keys.get(place.removeprefix(self._keys.prefix))
        now = self._ports.clock.time()
        if row is not None and now < row.value.expires:
            key = row.value
            since = key.renewed or key.created
            lifetime_s = key.expires - since
            if now - since > min(DAY_S / 2, lifetime_s / 10):
                renewed = msgspec.structs.replace(key, expires=now + lifetime_s, renewed=now)
                with suppress(Conflict):  # The version check keeps this write from restoring a revoked key.
                    await self._store.commit(self._keys.put(row.key, renewed, expect=row.version))
                    return renewed.expires
        return None

    def place(self, key: ApiKey) -> str:
        """Return the Store key that holds the record until it is revoked. The Store key is not secret."""
        return self._keys.prefix + key.id

    async def all(self) -> list[ApiKey]:
        """Return the keys that are not revoked, the oldest first."""
        return sorted((await self._keys.all()).values(), key=lambda key: key.created)

    async def revoke(self, id_: str) -> None:
        """Delete a key, or raise `NotFound`."""
        if await self._store.get(self._keys.prefix + id_) is None:
            raise NotFound(
                f"there is no {self._kind} with this id", hint="`coterie security api-keys` lists them"
            )
        await self._store.commit(self._keys.delete(id_))


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()  # 256 random bits need no slow hash.
