"""Hosts ask for certificates through the Store, and the nodes that hold the CA answer there.

So no port accepts a peer without a certificate, and a host whose certificate has expired can still renew it.
The Store only carries messages: whoever can write to it can neither get a certificate nor plant a root.

    APP/ca/request/ID            a request, under a lease of the host that waits
    APP/ca/answer/ID             its answer, under the same lease
    APP/ca/tokens/ID             a join token without its secret, and which keys have used it
    APP/ca/trust/roots           which roots are current; a node that has others renews at once
    APP/ca/trust/denied/IDENTITY
"""

from __future__ import annotations

import asyncio
import hmac
import logging
from collections.abc import Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec

from ...errors import Conflict, InvalidArgument, LeaseLost, NotFound, PermissionDenied, Unavailable
from ...kernel import Runtime
from ...kernel.reading import read_all
from ...ports.repeats import Repeats
from ...ports.store import Batch, Check, Commit, Put, version_of
from ..audit import AuditLog
from .authority import Authority, Claims, JoinToken, check_name, host_key, install
from .certificates import fingerprint, parse_pem, public_keys, signed_by
from .credentials import FileCredentials, node_identity, utc

__all__ = ["Enrollment", "TokenRecord", "Trust"]

_log = logging.getLogger("coterie.tls")
_encode = msgspec.msgpack.encode
_GRACE_S = 7 * 86400.0
"""How long after its expiry a certificate can still be renewed."""
_ANSWER_S = 15.0
_ATTEMPTS = 100
"""How often an issuer tries to count the use of a token while other issuers count theirs."""


class _Join(msgspec.Struct, frozen=True, tag="join"):
    name: str
    public: bytes
    claims: Claims
    proof: bytes


class _Renew(msgspec.Struct, frozen=True, tag="renew"):
    """It needs no proof: the new certificate is for the same key as the old one."""

    chain: bytes


class _Answer(msgspec.Struct, frozen=True):
    refusal: str = ""
    chain: bytes = b""
    roots: bytes = b""
    time: float = 0.0
    signatures: tuple[bytes, ...] = ()
    """One by each root, so that a host learns a new root from one that it trusts."""

    def signed_part(self, id_: str, request: bytes) -> bytes:
        return _encode(("answer", id_, request, self.chain, self.roots, self.time))


class _Roots(msgspec.Struct, frozen=True):
    changed: float
    fingerprints: list[str]


class TokenRecord(msgspec.Struct, frozen=True):
    """What the Store knows of a join token. Issuers refuse a token without a record."""

    claims: Claims
    hosts: tuple[str, ...] = ()
    """A fingerprint of each host that has joined with it."""


class Trust:
    """The denied identities and the current roots, kept up to date from a watch of `prefix`."""

    def __init__(self, app: str) -> None:
        self.prefix: str = f"{app}/ca/trust/"
        self.denied: set[str] = set()
        self.roots: set[str] = set()
        """Fingerprints. They only prompt a renewal, and make no root trusted."""

    def apply(self, batch: Batch) -> None:
        if batch.snapshot:
            self.denied.clear()
        for change in batch.changes:
            kind, _, identity = change.key.removeprefix(self.prefix).partition("/")
            if kind == "denied":
                (self.denied.discard if change.value is None else self.denied.add)(identity)
            elif kind == "roots" and change.value:
                self.roots = set(msgspec.msgpack.decode(change.value, type=_Roots).fingerprints)


class Enrollment:
    """The CA's entries in the Store of one app."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime: Runtime = runtime
        self.audit: AuditLog = AuditLog(runtime)
        self._refusals = Repeats()
        self._store = runtime.ports.store
        self._app = runtime.app.name
        self._prefix = f"{self._app}/ca/"
        self._clock = runtime.ports.clock
        self._entropy = runtime.ports.entropy

    # For hosts. Both methods raise `PermissionDenied` if refused, and `Unavailable` without an answer.

    async def join(self, token: JoinToken, name: str, directory: Path) -> float:
        """Write a first certificate into `directory`. Return how many seconds this host's clock is ahead."""
        public = host_key(directory, self._entropy).public
        request = _Join(check_name(name), public, token.claims, token.prove(name, public))
        answer = await self._ask(_encode(request), [token.root])
        install(directory, answer.chain, answer.roots)
        return self._clock.time() - answer.time

    async def renew(self, credentials: FileCredentials) -> None:
        """Replace the certificate and the roots, in their files and for new connections."""
        answer = await self._ask(_encode(_Renew(credentials.chain)), public_keys(credentials.roots))
        install(credentials.directory, answer.chain, answer.roots)
        credentials.reload()

    async def _ask(self, request: bytes, roots: Sequence[bytes]) -> _Answer:
        id_, store = self._entropy.secret(16).hex(), self._store
        reply = None
        with suppress(TimeoutError):
            async with asyncio.timeout(_ANSWER_S), store.watch(f"{self._prefix}answer/{id_}") as batches:
                lease = await store.grant(max(_ANSWER_S, store.guarantees.min_lease_s))
                await store.commit(Commit(puts=(Put(f"{self._prefix}request/{id_}", request, lease),)))
                async for batch in batches:
                    if batch.changes:
                        reply = batch.changes[0].value
                        break
        if reply is None:
            raise Unavailable(
                f"no issuer answered within {_ANSWER_S:g} s",
                hint="a node that holds the CA's current file must run on the same engine",
            )
        answer = msgspec.msgpack.decode(reply, type=_Answer)
        if answer.refusal:
            raise PermissionDenied(f"the CA refused: {answer.refusal}")
        signed = answer.signed_part(id_, request)
        if not any(signed_by(root, signature, signed) for root in roots for signature in answer.signatures):
            raise PermissionDenied("the answer is not signed by a root that this host trusts")
        return answer

    # For operators

    async def register(self, claims: Claims) -> None:
        """Make a new join token usable, and forget those that expired more than a week ago."""
        for old in await self.tokens():
            if old.claims.not_after + _GRACE_S < self._clock.time():
                await self._store.commit(Commit(deletes=(self._token(old.claims.id),)))
        await self._store.commit(Commit((Put(self._token(claims.id), _encode(TokenRecord(claims))),)))

    async def tokens(self) -> list[TokenRecord]:
        """Return the join tokens that have not been revoked, including recently expired ones."""
        entries = await read_all(self._store, self._token(""))
        return [msgspec.msgpack.decode(entry.value, type=TokenRecord) for entry in entries]

    async def revoke(self, id_: str) -> None:
        """Let no more hosts join with a token. Raises `NotFound`."""
        if await self._store.get(self._token(id_)) is None:
            raise NotFound(f"there is no join token {id_}", hint="`coterie ca tokens` lists them")
        await self._store.commit(Commit(deletes=(self._token(id_),)))

    def _token(self, id_: str) -> str:
        return f"{self._prefix}tokens/{id_}"

    async def deny(self, identity: str, *, undo: bool = False) -> None:
        """Have all nodes refuse `identity` and close their connections with it."""
        key = self._denial(identity)
        await self._store.commit(Commit(deletes=(key,)) if undo else Commit(puts=(Put(key, b"denied"),)))

    def _denial(self, identity: str) -> str:
        return f"{self._prefix}trust/denied/{identity}"

    async def publish(self, authority: Authority) -> bool:
        """Announce the roots of `authority`. Return False if newer ones have been announced."""
        key = f"{self._prefix}trust/roots"
        entry = await self._store.get(key)
        known = 0.0 if entry is None else msgspec.msgpack.decode(entry.value, type=_Roots).changed
        if known < authority.changed:
            put = Put(key, _encode(_Roots(authority.changed, authority.fingerprints)))
            with suppress(
                Conflict
            ):  # Another issuer was faster. If its roots are older, we notice and repeat.
                await self._store.commit(Commit(puts=(put,), checks=(Check(key, version_of(entry)),)))
        return known <= authority.changed

    # For issuers

    async def serve(self, file: Path) -> None:
        """Answer requests with the CA in `file`, until cancelled. Any number of nodes may do so."""
        async with self._store.watch(f"{self._prefix}request/") as batches:
            async for batch in batches:
                authority = Authority.load(file)
                if await self.publish(authority):  # An outdated copy would bring a retired root back.
                    for change in batch.changes:
                        if change.value is not None:
                            await self._answer(authority, change.key)
        raise Unavailable("the engine has ended the watch of requests for certificates")

    async def _answer(self, authority: Authority, key: str) -> None:
        id_ = key.rpartition("/")[2]
        for _ in range(_ATTEMPTS):
            entry = await self._store.get(key)
            if entry is None:
                return  # Another issuer has answered, or the host has given up.
            try:
                answer, use = await self._decide(authority, id_, entry.value)
            except (PermissionDenied, InvalidArgument) as refusal:
                answer, use = _Answer(refusal.message), Commit()
            except (ValueError, msgspec.DecodeError):
                answer, use = _Answer("the request is malformed"), Commit()
            if answer.refusal and self._refusals.admit(answer.refusal, self._clock.monotonic()):
                _log.warning("the CA refused a certificate (logged once a minute): %s", answer.refusal)
            puts = (Put(f"{self._prefix}answer/{id_}", _encode(answer), entry.lease), *use.puts)
            with suppress(Conflict, LeaseLost):
                await self._store.commit(Commit(puts, (key,), (Check(key, entry.version), *use.checks)))
                return

    async def _decide(self, authority: Authority, id_: str, encoded: bytes) -> tuple[_Answer, Commit]:
        """Return the answer to a request, and what must be committed with it."""
        request, now = msgspec.msgpack.decode(encoded, type=_Join | _Renew), self._clock.time()
        if isinstance(request, _Join):
            self._check_token(authority, request, now)
            name, public, use = request.name, request.public, await self._count_use(request)
        else:
            name = self._check_renewal(authority, request.chain, now)
            public, use = public_keys(request.chain)[0], Commit()
        if await self._store.get(self._denial(node_identity(authority.cluster, self._app, name))):
            raise PermissionDenied(f"{name} was revoked with `coterie ca deny`")
        if isinstance(request, _Join):  # Before the commit: better an entry too many than a join without one.
            await self.audit.append(
                "join", name, f"key {fingerprint(public)}", who=f"token:{request.claims.id}"
            )
        answer = _Answer("", authority.issue(self._app, name, public, now), authority.bundle, now)
        signatures = tuple(
            root.key.private.sign(answer.signed_part(id_, encoded)) for root in authority.roots
        )
        return msgspec.structs.replace(answer, signatures=signatures), use

    def _check_token(self, authority: Authority, request: _Join, now: float) -> None:
        claims = request.claims
        proofs = (JoinToken.of(claims, root).prove(request.name, request.public) for root in authority.roots)
        if not any(hmac.compare_digest(proof, request.proof) for proof in proofs):
            raise PermissionDenied("the token is not from this CA")
        if claims.app != self._app:
            raise PermissionDenied(f"the token is for the app {claims.app!r}")
        if now > claims.not_after:
            raise PermissionDenied(f"the token expired at {utc(claims.not_after)}")
        if not fnmatchcase(check_name(request.name), claims.names):
            raise PermissionDenied(f"the token is for the names {claims.names!r}, not for {request.name!r}")

    async def _count_use(self, request: _Join) -> Commit:
        """Return what records a use of the token. A host that repeats its request is counted once."""
        key = self._token(request.claims.id)
        entry = await self._store.get(key)
        if entry is None:
            raise PermissionDenied("the token was revoked, or was made with another --engine")
        users = set(msgspec.msgpack.decode(entry.value, type=TokenRecord).hosts)
        users.add(fingerprint(_encode((request.name, request.public))))
        if len(users) > request.claims.uses:
            raise PermissionDenied("the token is used up")
        record = TokenRecord(request.claims, tuple(sorted(users)))
        return Commit(puts=(Put(key, _encode(record)),), checks=(Check(key, entry.version),))

    def _check_renewal(self, authority: Authority, chain: bytes, now: float) -> str:
        """Return the name in a certificate that may be renewed."""
        if not any(root.issued(chain) for root in authority.roots):
            raise PermissionDenied("the certificate is not from a current root of this CA; join again")
        old = parse_pem(chain)
        name = old.identity.rpartition("/")[2]
        if old.identity != node_identity(authority.cluster, self._app, name):
            raise PermissionDenied(f"{old.identity} is not a node of the app {self._app!r}")
        if now > old.not_after + _GRACE_S:
            raise PermissionDenied("the certificate expired more than 7 days ago; join again")
        return name
