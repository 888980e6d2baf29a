"""The hook that decides who may do what."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Protocol, TypeAlias

from ..errors import PermissionDenied
from ..ports.context import CURRENT, Call, Metadata, Principal, current, enter, leave
from .telemetry.audit import AuditLogger

__all__ = [
    "OBSERVER",
    "OPERATOR",
    "VIEWER",
    "Authorize",
    "Authorizer",
    "acting_as",
    "default_authorizer",
    "principal",
]


VIEWER = "coterie-viewer"
"""The role that may see the gateway's pages and metrics."""
OBSERVER = "coterie-observer"
"""The role that may also look at the console, except for stored values and the arguments of runs."""
OPERATOR = "coterie-operator"
"""The role that may also see that data, and act in the console with the rights of the app itself."""

_BUILT_IN = {
    ("view", "pages"): (VIEWER, OBSERVER, OPERATOR),
    ("view", "metrics"): (VIEWER, OBSERVER, OPERATOR),
    ("view", "console"): (OBSERVER, OPERATOR),
    ("manage", "the cluster"): (OPERATOR,),
}

Arguments: TypeAlias = Callable[[], Mapping[str, Any]]


class Authorize(Protocol):
    """The signature of `Authorizer.enforce`."""

    def __call__(
        self,
        action: str,
        target: str,
        key: str = "",
        arguments: Arguments | None = dict,
        call: Call | None = None,
        /,
    ) -> None: ...


class Authorizer:
    """Decides what a principal may do. To replace the default, set `app.authorizer` to a subclass.

    The app itself may do everything, so neither method is asked about it. Both return the reason for a
    denial, or an empty string to allow the action. They must be quick, and may be called on any thread.

    By default, code that runs for a principal may start any task and use any map, but reaches only that
    principal's own runs. The gateway admits a principal only by the built-in roles in its credential.
    """

    is_restrictive: bool = True
    """If false, hot paths such as the read of a map skip `check`. The default authorizer sets it to false."""

    hint: str | None = None
    """The hint of each `PermissionDenied`."""

    @property
    def roles(self) -> Collection[str]:
        """The names of the roles that an API key or a login link may carry."""
        return VIEWER, OBSERVER, OPERATOR

    def admit(self, who: Principal, action: str, target: str) -> str:
        """Decide on a request that comes from outside the app, before its body is read."""
        if (enough := _BUILT_IN.get((action, target))) is None:
            return "only the app itself may"
        return f"that needs the role {enough[0]}" if set(enough).isdisjoint(who.roles) else ""

    def check(self, who: Principal, action: str, target: str, key: str, arguments: Arguments | None) -> str:
        """Decide on something that the app's code does for `who`.

        The actions are `start` and `manage` for the task or workflow called `target`, and `read` and `write`
        for a map. `manage` means reaching the run of somebody else. Blocks may add actions.

        `key` is the id of the run or the key of the entry, or empty. `arguments` returns those of the run by
        name. It is None if they are not known yet, and then a second check follows.
        """
        return "only its owner may" if action == "manage" else ""

    def enforce(
        self,
        action: str,
        target: str,
        key: str = "",
        arguments: Arguments | None = dict,
        call: Call | None = None,
        /,
    ) -> None:
        """Raise `PermissionDenied` if `check` denies the action in `call`, by default the current one."""
        if not self.is_restrictive or (call := call or CURRENT.get(None)) is None or call.principal is None:
            return
        if reason := self.check(call.principal, action, target, key, arguments):
            raise self.denial(call.bindings.get(AuditLogger), call.principal, action, target, reason)

    def denial(
        self, audit: AuditLogger | None, who: Principal, action: str, target: str, reason: str
    ) -> PermissionDenied:
        """Log a denial, and return the error to raise."""
        if audit is not None:
            audit.denial(str(who), action, target, reason)
        return PermissionDenied(f"{who} may not {action} {target}: {reason}", hint=self.hint)


def default_authorizer() -> Authorizer:
    """Return the authorizer of an app that has set none."""
    authorizer = Authorizer()
    authorizer.is_restrictive = False
    return authorizer


def _call() -> Call:
    """Return the running call. Like any handle, this raises in the body of a workflow, which has none."""
    call = current()
    call.bindings.get(Principal)
    return call


def principal() -> Principal:
    """Return who the running code acts for. Its kind is `node` if that is the app itself."""
    call = _call()
    return call.principal or Principal("node", call.node)


@contextmanager
def acting_as(who: Principal | None) -> Iterator[None]:
    """Act for `who` within the `with`; with None, as the app itself, which may do everything.

    Use it in tests, and in endpoints of your own web framework after they have authenticated a user.
    """
    _call()  # Around `app.connect()` or in a workflow's body, it would silently have no effect.
    inner, token = enter()
    who = None if who is None or who.kind == "node" else who
    inner.metadata = (inner.metadata or Metadata()).with_principal(who)
    try:
        yield
    finally:
        leave(inner, token)
