"""The functions with which an app grants roles and restricts its maps, tasks and workflows."""

from collections.abc import Callable, Iterable
from typing import TypedDict, Unpack, cast, overload

from coterie import App, Workflow
from coterie._core.maps.kinds import maps_of
from coterie.errors import InvalidConfiguration

from .permissions import permissions_of
from .rules import Grant, Role, Who


class _Rules(TypedDict, total=False):
    read: Who | None
    write: Who | None
    start: Who | None
    manage: Who | None


def grant(app: App, role: Role, *, to: Iterable[str] = ()) -> Role:
    """Give `role` to the principals that match a pattern, such as `user:*@example.org` or `group:staff`.

    Args:
        app: The app in which the role applies.
        role: The role to give.
        to: The patterns. Without any, a caller has the role only through an API key or a login link that
            names it.

    Returns:
        The role.
    """
    permissions_of(app)._grant(Grant(role, to))
    return role


@overload
def restrict[D](app: App, declaration: D, /, **rules: Unpack[_Rules]) -> D: ...
@overload
def restrict[D](app: App, /, **rules: Unpack[_Rules]) -> Callable[[D], D]: ...
def restrict(app: App, declaration: object = None, /, **rules: Unpack[_Rules]) -> object:
    """Restrict the principals on whose behalf the app's code may use a map, a task or a workflow.

        stock = restrict(app, app.map("stock", int), read=ANYONE, write=clerk)

        @restrict(app, start=customer, manage=clerk)
        @app.workflow
        async def checkout(order: Order) -> None: ...

    A map takes `read` and `write`. A task or a workflow takes `start` and `manage`. A run belongs to the
    principal who started it, and its steps act for that principal. `manage` says who else may see, signal or
    cancel the run.

    Returns the declaration. Raises `InvalidConfiguration` if `app` did not make the declaration, or if the
    action already has a rule.
    """
    if not isinstance(cast("object", app), App):
        raise InvalidConfiguration(
            f"the first argument of restrict must be the app, got {app!r}", hint="write restrict(app, ...)"
        )
    if declaration is None:
        # These rules are for maps, which cannot be decorated, so the map argument is missing.
        if rules.keys() & {"read", "write"}:
            raise InvalidConfiguration(
                "restrict requires at least one map", hint="write restrict(app, the_map, read=...)"
            )
        return lambda declared: restrict(app, declared, **rules)
    name = getattr(declaration, "name", "")
    if app.declared(Workflow).get(name) is declaration:
        actions = ("start", "manage")
    elif maps_of(app).get(name) is declaration:
        actions = ("read", "write")
    else:
        raise InvalidConfiguration(
            f"{declaration!r} is not a map, a task or a workflow of the app {app.name!r}",
            hint="put @restrict directly above @app.task or @app.workflow",
        )
    unknown = rules.keys() - actions
    if unknown:
        raise InvalidConfiguration(
            f"{name!r} has no rule {min(unknown)}=", hint=f"its rules are {' and '.join(actions)}"
        )
    for action, who in rules.items():
        permissions_of(app).restrict(action, name, cast("Who | None", who))
    return declaration
