"""The authorization hook, which decides what each principal is allowed to do."""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Protocol

from ..concurrency.synchronous.presence import join_only_app
from ..errors import PermissionDenied
from ..ports.context import CURRENT, Call, Metadata, Principal, current, enter, leave
from ..telemetry.audit import AuditLogger

VIEWER = "coterie-viewer"
"""The role that may view the gateway's pages and metrics."""
OBSERVER = "coterie-observer"
"""The role that adds access to the console, except for stored values and the arguments of runs."""
OPERATOR = "coterie-operator"
"""The role that has full access to the console, including stored data, and acts with the app's own rights."""

_BUILT_IN = {
    ("view", "pages"): (VIEWER, OBSERVER, OPERATOR),
    ("view", "metrics"): (VIEWER, OBSERVER, OPERATOR),
    ("view", "console"): (OBSERVER, OPERATOR),
    ("manage", "the cluster"): (OPERATOR,),
}

type Arguments = Callable[[], Mapping[str, Any]]


class Authorize(Protocol):
    """The signature of `Authorizer._enforce`."""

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

    The app itself may do everything, so `admit` and `check` are never called for it. Both methods return the
    reason for a denial, or an empty string to allow the action. They must be fast, and may be called on any
    thread.

    By default, code that runs on behalf of a principal may start any task and use any map, but can access
    only that principal's own runs. The gateway admits a principal based only on the built-in roles in its
    credential.
    """

    is_restrictive: bool = True
    """If false, hot paths such as map reads skip `check`. The default authorizer sets this to false."""

    hint: str | None = None
    """The hint to attach to each `PermissionDenied` error."""

    @property
    def roles(self) -> Collection[str]:
        """The names of the roles that an API key or a login link may carry."""
        return VIEWER, OBSERVER, OPERATOR

    def admit(self, who: Principal, action: str, target: str) -> str:
        """Authorize a request from outside the app, before its body is read."""
        if (enough := _BUILT_IN.get((action, target))) is None:
            return "only the app itself has that permission"
        return f"that needs the role {enough[0]}" if set(enough).isdisjoint(who.roles) else ""

    def check(self, who: Principal, action: str, target: str, key: str, arguments: Arguments | None) -> str:
        """Authorize an action that the app's code performs on behalf of `who`.

        The actions are `start` and `manage` for the task or workflow named `target`, and `read` and `write`
        for a map. `manage` means accessing a run that belongs to another principal. Blocks may add actions.

        `key` is the run id or the entry's key, or empty. `arguments` is a function that returns the run's
        arguments by name. It is None if they are not known yet, in which case a second check follows.
        """
        return "only its owner has that permission" if action == "manage" else ""

    def _enforce(
        self,
        action: str,
        target: str,
        key: str = "",
        arguments: Arguments | None = dict,
        call: Call | None = None,
        /,
    ) -> None:
        """Raise `PermissionDenied` if `check` denies the action. `call` defaults to the current call."""
        if not self.is_restrictive:
            return
        call = call or CURRENT.get(None)
        if call is None or call.principal is None:
            return
        reason = self.check(call.principal, action, target, key, arguments)
        if reason:
            raise self._denial(call.bindings.get(AuditLogger), call.principal, action, target, reason)

    def _denial(
        self, audit: AuditLogger | None, who: Principal, action: str, target: str, reason: str
    ) -> PermissionDenied:
        """Log a denial, and return the error to raise."""
        if audit is not None:
            audit.denial(str(who), action, target, reason)
        return PermissionDenied(f"{who} may not {action} {target}: {reason}", hint=self.hint)


def default_authorizer() -> Authorizer:
    """Return the authorizer that an app uses unless it sets its own."""
    authorizer = Authorizer()
    authorizer.is_restrictive = False
    return authorizer


def _call() -> Call:
    """Return the current call. Like any handle, this raises in a workflow body, which has no call."""
    join_only_app()
    call = current()
    call.bindings.get(Principal)  # The result is unused: in a workflow body, the lookup raises.
    return call


def principal() -> Principal:
    """Return the principal that the running code acts for. Its kind is `node` for the app itself."""
    call = _call()
    return call.principal or Principal("node", call.node)


@contextmanager
def acting_as(who: Principal | None) -> Iterator[None]:
    """Act on behalf of `who` inside the `with` block. None means the app itself, which may do everything.

    Use this in tests, and in endpoints of your own web framework after they have authenticated a user.
    """
    join_only_app()
    if CURRENT.get(None) is not None:
        _call()  # Raises in a workflow body, where `acting_as` would silently do nothing.
    inner, token = enter()
    who = None if who is None or who.kind == "node" else who
    inner.metadata = (inner.metadata or Metadata()).with_principal(who)
    try:
        yield
    finally:
        leave(inner, token)
