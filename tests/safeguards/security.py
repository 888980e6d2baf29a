"""The safeguards against attackers: certificates, credentials, rules, tenants, encryption, the audit log."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace
from stores import IgnoresChecks

from coterie.access import EncryptionKeys, Principal
from coterie.calls.resilience.shared_rate import RateBinding
from coterie.calls.services import binding, replies
from coterie.engines.tcp.tls import TlsStream
from coterie.errors import CorruptData, RateLimited
from coterie.gateway import authentication, login, tickets
from coterie.gateway.oidc import Issuer
from coterie.gateway.workflows import WorkflowServices
from coterie.kernel import tenancy
from coterie.kernel.results import EncryptedResults
from coterie.ports.codec.encryption import MissingKey, key_id
from coterie.security import api_keys, audit, exports, rekey, tenant_block
from coterie.security.permission_block import PermissionBlock
from coterie.security.permissions import Permissions
from coterie.security.pki.certificates import roots_of
from coterie.security.pki.credentials import NodeCredentials
from coterie.state.coordination import names
from coterie.work.workflows import payloads, runs
from coterie.work.workflows.workflow import Workflow

from .switches import safeguard


def _around(patch: pytest.MonkeyPatch, owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Have `wrapper` called in place of a function, with that function before the other arguments."""
    original = getattr(owner, name)
    patch.setattr(owner, name, lambda *arguments, **options: wrapper(original, *arguments, **options))


async def _nothing(*_: object) -> None:
    pass


# Certificates


@safeguard("expiry of certificates")
def accept_expired_certificates(patch: pytest.MonkeyPatch) -> None:
    """A certificate is valid forever."""
    _around(
        patch, NodeCredentials, "out_of_date", lambda ask, own, it: ask(own, replace(it, not_after=math.inf))
    )


@safeguard("start of certificates")
def accept_premature_certificates(patch: pytest.MonkeyPatch) -> None:
    """A certificate is valid before its time."""
    _around(patch, NodeCredentials, "out_of_date", lambda ask, own, it: ask(own, replace(it, not_before=0)))


@safeguard("accepted identities")
def accept_any_identity(patch: pytest.MonkeyPatch) -> None:
    """Whoever has a certificate from a trusted root is a peer."""
    _around(
        patch, NodeCredentials, "__init__", lambda init, own, name, _, *more: init(own, name, ["*"], *more)
    )


@safeguard("review of open connections")
def trust_a_peer_once_and_for_all(patch: pytest.MonkeyPatch) -> None:
    """A peer that is denied or expires keeps the connections that it has."""
    patch.setattr(TlsStream, "check", lambda *_: None)


@safeguard("identity at an address")
def let_any_peer_answer(patch: pytest.MonkeyPatch) -> None:
    """A caller does not notice that another node answers than the one that it has called."""
    patch.setattr(NodeCredentials, "registered_at", lambda *_: ())


@safeguard("removal of roots")
def keep_old_roots(patch: pytest.MonkeyPatch) -> None:
    """OpenSSL goes on trusting every root that a node has ever had."""
    ever: dict[NodeCredentials, bytes] = {}

    def build(original: Any, own: NodeCredentials, chain: bytes, key: bytes, roots: bytes) -> Any:
        ever[own] = ever.get(own, b"") + roots
        return replace(original(own, chain, key, ever[own]), roots=roots_of(roots))

    _around(patch, NodeCredentials, "_build", build)


# Credentials at the gateway


@safeguard("audience of tokens")
def ignore_the_audience(patch: pytest.MonkeyPatch) -> None:
    """A token for another program is accepted."""
    _around(patch, Issuer, "verify", lambda verify, issuer, token, **_: verify(issuer, token))


@safeguard("expiry of cached tokens")
def cache_tokens_forever(patch: pytest.MonkeyPatch) -> None:
    """A token that was verified once does not expire."""

    async def verify(original: Any, *arguments: Any, **expected: str) -> tuple[Principal, float]:
        return (await original(*arguments, **expected))[0], math.inf

    _around(patch, Issuer, "verify", verify)


@safeguard("withdrawal of signing keys")
def keep_the_tokens_of_old_keys(patch: pytest.MonkeyPatch) -> None:
    """A token that was verified stays valid when its key is withdrawn."""

    async def refresh(original: Any, issuer: Issuer) -> None:
        verified = dict(issuer._verified)
        await original(issuer)
        issuer._verified.update(verified)

    _around(patch, Issuer, "_refresh", refresh)


@safeguard("secret of API keys")
def accept_any_secret(patch: pytest.MonkeyPatch) -> None:
    """The id of a key is enough."""
    patch.setattr(api_keys, "_digest", lambda _: b"")


@safeguard("secret of tickets")
def store_tickets_as_they_are(patch: pytest.MonkeyPatch) -> None:
    """A backup holds the tickets themselves."""
    patch.setattr(tickets, "_digest", lambda text, _token: text)


@safeguard("purpose of tokens")
def accept_any_kind_of_token(patch: pytest.MonkeyPatch) -> None:
    """A logout token, or the ID token of another client, is a credential."""
    patch.setattr(Issuer, "_check_purpose", lambda *_, **_options: None)


@safeguard("same-site sessions")
def take_cookies_from_any_site(patch: pytest.MonkeyPatch) -> None:
    """A page of another site can call with the user's cookie."""
    patch.setattr(authentication, "_is_same_site", lambda _: True)


@safeguard("same-site logins")
def log_in_from_any_site(patch: pytest.MonkeyPatch) -> None:
    """A page of another site can log the user in or out."""
    patch.setattr(login, "check_same_site", lambda *_: None)


def _never_consume(kind: str, patch: pytest.MonkeyPatch) -> None:
    """A credential of this kind stays valid after the use that should end it."""

    def verify(original: Any, keys: api_keys.ApiKeys, text: str, *, consume: bool = False) -> Any:
        return original(keys, text, consume=consume and keys._kind != kind)

    _around(patch, api_keys.ApiKeys, "verify", verify)


safeguard("single use of login links")(partial(_never_consume, "login link"))
safeguard("end of a session at the logout")(partial(_never_consume, "session"))


# Rules


def _ignore_rules(ignored: str, patch: pytest.MonkeyPatch) -> None:
    """Everybody may do this action."""

    def authorize(original: Any, permissions: Permissions, action: str, *more: Any, **options: Any) -> None:
        if action != ignored:
            original(permissions, action, *more, **options)

    _around(patch, Permissions, "authorize", authorize)


for _action in ("call", "read", "write", "publish", "subscribe"):
    safeguard(f"rules to {_action}")(partial(_ignore_rules, _action))


@safeguard("closed by default")
def let_strangers_in(patch: pytest.MonkeyPatch) -> None:
    """What has no rule is open to callers from outside the app."""
    patch.setattr(Permissions, "check", lambda *_: None)


@safeguard("roles of each principal")
def cache_roles_by_name(patch: pytest.MonkeyPatch) -> None:
    """A principal gets the roles of an earlier one with the same name."""
    held: dict[str, Any] = {}
    _around(patch, Permissions, "_held_by", lambda ask, own, who: held.setdefault(who.name, ask(own, who)))


@safeguard("broken conditions deny")
def allow_if_a_condition_raises(patch: pytest.MonkeyPatch) -> None:
    """A condition that raises lets the caller in."""

    def meets(_: Permissions, when: Any, question: Any) -> bool:
        with suppress(Exception):
            return when(question)
        return True

    patch.setattr(Permissions, "_meets", meets)


@safeguard("principal of nested calls")
def drop_the_principal(patch: pytest.MonkeyPatch) -> None:
    """A call to another node is made as the app itself."""

    def outgoing(original: Any, call: Any) -> Any:
        metadata = original(call)
        return metadata and replace(metadata, principal=None)

    _around(patch, binding, "_outgoing", outgoing)


@safeguard("idempotency keys of each principal")
def share_idempotency_keys(patch: pytest.MonkeyPatch) -> None:
    """Whoever knows a key gets the reply to another's call."""
    patch.setattr(replies, "_scope", lambda: "")


@safeguard("access to runs")
def open_runs_to_all(patch: pytest.MonkeyPatch) -> None:
    """Whoever knows the id of a run can read and cancel it."""
    patch.setattr(runs.Runs, "check_access", _nothing)


@safeguard("owner of runs")
def mistake_anybody_for_the_owner(patch: pytest.MonkeyPatch) -> None:
    """Whoever starts a run with another's id joins that run."""
    patch.setattr(runs, "_same", lambda *_: True)


# Other apps


@safeguard("principal of another app")
def believe_the_principal_of_another_app(patch: pytest.MonkeyPatch) -> None:
    """Another app calls as whoever it says."""

    def admit(original: Any, guard: Any, request: Any) -> bool:
        claimed = request.metadata and request.metadata.principal
        if foreign := original(guard, request):
            request.metadata = replace(request.metadata, principal=claimed)
        return foreign

    _around(patch, exports._Guard, "_admit", admit)


@safeguard("tenant of another app")
def believe_the_tenant_of_another_app(patch: pytest.MonkeyPatch) -> None:
    """Any other app may act for any tenant."""
    patch.setattr(exports._Guard, "_for_tenant", lambda _, who, tenant: replace(who, tenant=tenant))


@safeguard("name of another app")
def believe_the_name_of_another_app(patch: pytest.MonkeyPatch) -> None:
    """A caller is the app that it claims to be, whatever its certificate says."""
    patch.setattr(exports._Guard, "_principal", lambda _guard, _identity, claimed: Principal("app", claimed))


@safeguard("only exports for other apps")
def take_other_apps_for_members(patch: pytest.MonkeyPatch) -> None:
    """Another app reaches what is not exported."""
    patch.setattr(exports._Guard, "_is_member", lambda *_: True)


@safeguard("datagrams of members only")
def take_datagrams_of_other_apps(patch: pytest.MonkeyPatch) -> None:
    """Another app can gossip."""
    _around(patch, exports._Guard, "handlers", lambda make, own: replace(make(own), takes_datagrams_of=bool))


@safeguard("trust domain of a provider")
def accept_a_provider_of_any_domain(patch: pytest.MonkeyPatch) -> None:
    """An app of the same name in another trust domain can answer."""
    patch.setattr(exports, "_identity_of", lambda provider, _: f"spiffe://*/app/{provider.app}/node/*")


@safeguard("members at unregistered addresses")
def let_any_peer_answer_at_an_unknown_address(patch: pytest.MonkeyPatch) -> None:
    """Another app can answer where no member has registered."""

    def expect(original: Any, credentials: NodeCredentials, kind: str, directory: Any) -> None:
        if kind != "unregistered":
            original(credentials, kind, directory)

    _around(patch, NodeCredentials, "expect", expect)


@safeguard("a workflow is closed to HTTP without a rule")
def open_workflows(patch: pytest.MonkeyPatch) -> None:
    """Only the handles check their rules, which let the app's code start a workflow for anybody."""
    patch.setattr(WorkflowServices, "authorize", lambda *_: None)


# Tenants


@safeguard("prefix of each tenant")
def give_all_tenants_one_prefix(patch: pytest.MonkeyPatch) -> None:
    """All tenants share their entries and events."""
    patch.setattr(tenancy, "quoted", lambda _: "all")


@safeguard("quoting of tenants")
def leave_slashes_in_tenants(patch: pytest.MonkeyPatch) -> None:
    """The keys of the tenant `a/b` lie among those of the tenant `a`."""
    patch.setattr(tenancy, "quoted", str)


@safeguard("rate of a tenant in the cluster")
def count_the_rate_on_each_node(patch: pytest.MonkeyPatch) -> None:
    """A tenant gets its whole rate from each node."""
    _around(patch, RateBinding, "acquire", lambda take, own, key, cost: take(own, f"{key}@{id(own)}", cost))


@safeguard("calls of a tenant in flight")
def admit_any_number_of_calls(patch: pytest.MonkeyPatch) -> None:
    """A tenant's slow calls can fill a node."""

    def enter(original: Any, block: Any, tenant: str) -> None:
        try:
            original(block, tenant)
        except RateLimited:
            block._in_flight[tenant] += 1

    _around(patch, tenant_block.TenantBlock, "_enter", enter)


@safeguard("quota before the body")
def count_a_call_once_its_body_is_there(patch: pytest.MonkeyPatch) -> None:
    """A tenant that withholds its bodies takes all places of the gateway."""
    patch.setattr(authentication.AuthenticatingAccess, "quota", lambda *_: None)


@safeguard("stored bytes of a tenant")
def measure_nothing(patch: pytest.MonkeyPatch) -> None:
    """What a tenant has stored earlier does not count."""

    async def no_entries(*_: object, **_options: object) -> AsyncIterator[tuple[()]]:
        yield ()

    patch.setattr(tenant_block, "pages", no_entries)


@safeguard("run ids of each tenant")
def share_run_ids(patch: pytest.MonkeyPatch) -> None:
    """A tenant can take the id of another's run."""
    patch.setattr(Workflow, "id_prefix", lambda _: "")


@safeguard("locks of each tenant")
def share_locks(patch: pytest.MonkeyPatch) -> None:
    """A tenant can hold another's lock."""
    patch.setattr(names, "tenant_prefix", lambda *_: "")


# Encryption


def _store_plaintext(scopes: str, patch: pytest.MonkeyPatch) -> None:
    """Values whose scope begins with `scopes` are stored as they are."""

    def skip(original: Any, keys: EncryptionKeys, value: bytes, scope: str, *more: Any) -> bytes:
        return value if scope.startswith(scopes) else original(keys, value, scope, *more)

    _around(patch, EncryptionKeys, "encrypt", skip)
    _around(patch, EncryptionKeys, "decrypt", skip)


safeguard("encryption of maps")(partial(_store_plaintext, "map/"))
safeguard("encryption of topics")(partial(_store_plaintext, "topic/"))


@safeguard("encryption of results")
def store_results_as_they_are(patch: pytest.MonkeyPatch) -> None:
    """The stored reply to an idempotent call is plaintext."""

    async def keep(_: EncryptedResults, value: bytes) -> bytes:
        return value

    patch.setattr(EncryptedResults, "keep", keep)


@safeguard("refusal of plaintext")
def accept_plaintext(patch: pytest.MonkeyPatch) -> None:
    """Whoever can write to the engine can replace an encrypted value."""

    def decrypt(original: Any, keys: EncryptionKeys, value: bytes, *more: str) -> bytes:
        return original(keys, value, *more) if key_id(value) else value

    _around(patch, EncryptionKeys, "decrypt", decrypt)


@safeguard("refusal of plaintext in runs")
def accept_plaintext_in_runs(patch: pytest.MonkeyPatch) -> None:
    """Whoever can write to the engine can replace the arguments and results of an encrypted run."""

    async def read(original: Any, own: payloads.Payloads, kept: bytes) -> bytes:
        return await original(own, kept) if kept.startswith(b"\xc1") else kept

    _around(patch, payloads.Payloads, "read", read)


@safeguard("waiting for a missing key")
def take_a_missing_key_for_damage(patch: pytest.MonkeyPatch) -> None:
    """An event whose key the node does not have yet becomes a dead letter."""

    def decrypt(original: Any, *arguments: Any) -> bytes:
        try:
            return original(*arguments)
        except MissingKey as error:
            raise CorruptData(error.message) from None

    _around(patch, EncryptionKeys, "decrypt", decrypt)


@safeguard("checks of rekey")
def rekey_blindly(patch: pytest.MonkeyPatch) -> None:
    """`coterie security rekey` overwrites what was written since it has read an entry."""

    def init(original: Any, rekeying: Any, *arguments: Any, **options: Any) -> None:
        original(rekeying, *arguments, **options)
        rekeying._store = IgnoresChecks(rekeying._store)

    _around(patch, rekey._Rekeying, "__init__", init)


# The audit log


@safeguard("digests of the audit log")
def give_all_links_one_digest(patch: pytest.MonkeyPatch) -> None:
    """A link can be edited without changing the tree."""
    patch.setattr(audit, "leaf_of", lambda _: bytes(32))


@safeguard("least age of trimmed links")
def take_any_cut_for_trimming(patch: pytest.MonkeyPatch) -> None:
    """The oldest links can be removed, however young they are."""
    patch.setattr(audit, "MIN_AUDIT_S", 0)


@safeguard("checkpoints of the audit log")
def ignore_checkpoints(patch: pytest.MonkeyPatch) -> None:
    """The newest links can be removed."""
    _around(patch, audit.AuditLog, "verify", lambda verify, log, _=(): verify(log))


@safeguard("witness of the audit log")
def trust_any_continuation(patch: pytest.MonkeyPatch) -> None:
    """A node does not notice that the tree was rebuilt under it."""

    async def witness(original: Any, block: PermissionBlock) -> None:
        if block._seen is not None and (head := await block.audit.head()).size >= block._seen.size:
            block._edge = await block.audit.tree.edge(min(head.size, block._seen.size))
        await original(block)

    _around(patch, PermissionBlock, "_witness", witness)
