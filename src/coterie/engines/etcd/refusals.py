"""Classifies etcd's gRPC errors: which error to raise, and whether to retry. No I/O."""

from dataclasses import dataclass

import grpc

from coterie.errors import CoterieError, LeaseLost, Outcome, PermissionDenied, TooLarge, Unavailable

_Code = grpc.StatusCode
_NEVER_SENT = (
    "failed to connect",
    "name resolution",
    "dns resolution",
    "connections to all backends failing",
)
_OLD_TOKEN = ("invalid auth token", "revision of auth store is old", "auth token is not provided")
_TOO_LARGE = ("request is too large", "too many operations in txn", "message larger than max")


_QUOTA_HINT = (
    "run `etcdctl compact REVISION`, `etcdctl defrag --cluster` and `etcdctl alarm disarm`, in this order; "
    "`etcdctl endpoint status -w json` has the revision. If that does not suffice, delete keys after it, "
    "or start the members with a greater --quota-backend-bytes"
)


class Compacted(Exception):
    """The cluster no longer keeps the revision that was asked for."""


@dataclass(frozen=True, slots=True)
class FailedCall:
    """A failed attempt: the error to raise, and whether and how another attempt may succeed."""

    error: Exception
    outcome: Outcome
    retry: bool = False
    """Whether another attempt may succeed. The client makes one only if repeating the call is safe."""
    log_in: bool = False
    """Whether the client must get a new auth token before it retries."""
    leave_member: bool = False
    """Whether to try another member."""


def failed_call(code: grpc.StatusCode, details: str, server_name: str) -> FailedCall:
    """Translate a gRPC status into the error to raise, the call's outcome, and how to retry."""
    text = f"{server_name}: {details or code.name}"
    lowered = details.lower()
    not_applied = Outcome.NOT_APPLIED
    if code is _Code.UNAVAILABLE:
        # With `hasleader`, a member without a leader refuses a call before it looks at it.
        sent = not any(words in lowered for words in (*_NEVER_SENT, "etcdserver: no leader"))
        outcome = Outcome.UNKNOWN if sent else not_applied
        hint = "check that the server is running, and that this machine can reach it"
        return FailedCall(
            Unavailable(text, hint=hint, outcome=outcome), outcome, retry=True, leave_member=True
        )
    if code in {_Code.DEADLINE_EXCEEDED, _Code.CANCELLED, _Code.UNKNOWN, _Code.INTERNAL}:
        return FailedCall(Unavailable(text), Outcome.UNKNOWN, retry=True, leave_member=True)
    if any(words in lowered for words in _TOO_LARGE):
        hint = "write less in one commit, or raise the server's --max-request-bytes or --max-txn-ops"
        return FailedCall(TooLarge(text, hint=hint), not_applied)
    if "space exceeded" in lowered:  # etcd applies the writes with which it reaches its quota.
        return FailedCall(Unavailable(text, hint=_QUOTA_HINT), Outcome.UNKNOWN)
    if any(words in lowered for words in _OLD_TOKEN):
        return FailedCall(PermissionDenied(text), not_applied, retry=True, log_in=True)
    return FailedCall(_refusal(code, lowered, text), not_applied, retry="too many requests" in lowered)


def _refusal(code: grpc.StatusCode, lowered: str, text: str) -> CoterieError | Compacted:
    if code is _Code.NOT_FOUND and "lease" in lowered:
        return LeaseLost(
            "the lease has expired or was revoked", hint="grant a new one and write its entries again"
        )
    if "compacted" in lowered:
        return Compacted()
    if "user name is empty" in lowered or "authentication failed" in lowered or code is _Code.UNAUTHENTICATED:
        return PermissionDenied(text, hint="check the user and the password in the URL")
    if code is _Code.PERMISSION_DENIED:
        return PermissionDenied(
            text, hint="grant the user's role read and write access to the engine's prefix"
        )
    return Unavailable(text, outcome=Outcome.NOT_APPLIED)
