"""Translates the errors of Redis into Coterie's errors.

Redis makes most of its checks before it runs a script, so a refused script usually had no effect.
"""

from redis.exceptions import (
    AuthenticationError,
    AuthenticationWrongNumberOfArgsError,
    NoPermissionError,
    OutOfMemoryError,
    ReadOnlyError,
    RedisError,
    ResponseError,
)

from coterie.errors import (
    CorruptData,
    CoterieError,
    InvalidConfiguration,
    Outcome,
    Overloaded,
    PermissionDenied,
    ProtocolError,
    Unavailable,
)

_TEMPORARY_ERRORS = ("LOADING", "MASTERDOWN", "NOREPLICAS", "MISCONF", "BUSY", "TRYAGAIN")
_CLUSTER_ERRORS = ("MOVED", "ASK", "CROSSSLOT", "CLUSTERDOWN")
_ACL_HINT = "the user needs all commands of the engine on the keys of its prefix; see ACL SETUSER"
_ACCESS_ERRORS = ("NOAUTH", "WRONGPASS", "NOPERM")


def demoted(error: ResponseError) -> bool:
    """Return whether the error says that the server is a replica."""
    return isinstance(error, ReadOnlyError) or str(error).startswith("READONLY")


def refusal(error: ResponseError, server: str) -> CoterieError:
    """Return the Coterie error for an error response of Redis."""
    text = str(error)
    if isinstance(error, (NoPermissionError, AuthenticationError)) or text.startswith(_ACCESS_ERRORS):
        return PermissionDenied(f"{server} rejected the request: {text}", hint=_ACL_HINT)
    if text.startswith("ACL failure in script"):
        # The engine probes its rights when it opens. If they are taken away later, a script may end halfway.
        return PermissionDenied(
            f"{server} rejected the request: {text}", hint=_ACL_HINT, outcome=Outcome.UNKNOWN
        )
    if isinstance(error, OutOfMemoryError) or text.startswith("OOM"):
        return Overloaded(
            f"{server} is out of memory: {text}",
            hint="raise maxmemory, or delete data; `coterie runs terminate --status queued` ends a backlog",
        )
    if demoted(error):
        return Unavailable(
            f"{server} is a replica now",
            hint="connect to the primary, because a replica may lag",
            outcome=Outcome.NOT_APPLIED,
        )
    if text.startswith(_TEMPORARY_ERRORS) or type(error).__name__ == "BusyLoadingError":
        return Unavailable(f"{server} is not accepting commands: {text}", outcome=Outcome.NOT_APPLIED)
    if text.startswith(_CLUSTER_ERRORS):
        return InvalidConfiguration(
            f"{server} is part of a Redis Cluster", hint="use a standalone Redis server"
        )
    if "WRONGTYPE" in text:
        return CorruptData(
            f"{server} holds other data under this prefix: {text}",
            hint="choose another with ?prefix=",
            outcome=Outcome.UNKNOWN,
        )
    return ProtocolError(f"{server} returned an error: {text}")


def connection_error(error: BaseException, server: str) -> CoterieError:
    """Return the error to raise when no connection could be made."""
    if isinstance(error, (AuthenticationError, AuthenticationWrongNumberOfArgsError)):
        return PermissionDenied(f"{server} rejected the login: {error}", hint="check the password in the URL")
    if isinstance(error, ResponseError):
        return refusal(error, server)
    if isinstance(error, TimeoutError):
        return Unavailable(f"{server} did not respond in time", outcome=Outcome.NOT_APPLIED)
    kind = "" if isinstance(error, RedisError) else f"{type(error).__name__}: "
    return Unavailable(
        f"{server} cannot be reached: {kind}{error}",
        outcome=Outcome.NOT_APPLIED,
        hint="check that the server is running, and that the URL is correct",
    )
