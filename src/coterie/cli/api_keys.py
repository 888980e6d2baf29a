"""`coterie api-keys`: creates, lists and revokes API keys."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click
import msgspec

from ..errors import InvalidArgument
from ..kernel import checked_name
from ..node import App
from ..ports.context import Principal
from ..security.api_keys import ApiKeys
from ..security.permissions import Permissions
from .options import Command, ListGroup, as_json, engine_options, epilog, load, target, with_runtime
from .output import echo, moment, print_json, print_table

__all__ = ["checked_roles", "command", "roles_option"]

F = TypeVar("F", bound=Callable[..., Any])

roles_option: Callable[[F], F] = click.option(
    "--role", "roles", multiple=True, help="A role that its credential carries. Repeatable."
)
_sessions = click.option("--sessions", is_flag=True, help="Work on browser sessions instead of API keys.")


def checked_roles(app: App, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return `names`; raise `InvalidArgument` unless the app has such roles."""
    known = Permissions(app).roles
    if unknown := set(names) - known.keys():
        raise InvalidArgument(f"there is no role {min(unknown)!r}", hint=f"there are: {', '.join(known)}")
    return names


@click.group("api-keys", cls=ListGroup)
def command() -> None:
    """Create, list and revoke the keys with which programs call over HTTP.

    Nodes accept them if coterie.toml has api_keys = true in [gateway].
    """


@command.command(
    cls=Command, epilog=epilog("coterie api-keys create shop:app billing --role clerk --days 30")
)
@target
@click.argument("name")
@roles_option
@click.option("--tenant", default="", help="The tenant that it acts for.")
@click.option("--days", type=click.IntRange(1, 3660), default=90, show_default=True, help="Its lifetime.")
@engine_options
@as_json
def create(
    target: str, name: str, roles: tuple[str, ...], tenant: str, days: int, json_: bool, **options: Any
) -> None:
    """Print a new key for the principal service:NAME. It cannot be shown again."""
    app, config, _ = load(target, options)
    who = Principal("service", checked_name("a key", name), tenant, roles=checked_roles(app, roles))
    key = with_runtime(app, config, lambda runtime: ApiKeys(runtime).create(who, days * 86400))
    if json_:
        print_json({"id": key.split("_")[1], "key": key})
    else:
        echo(key)


@command.command("list", cls=Command, epilog=epilog("coterie api-keys shop:app"))
@target
@_sessions
@engine_options
@as_json
def list_(target: str, sessions: bool, json_: bool, **options: Any) -> None:
    """List the keys. Times are UTC; the last use may be an hour behind."""
    app, config, _ = load(target, options)
    keys = with_runtime(
        app, config, lambda runtime: ApiKeys(runtime, "session" if sessions else "API key").all()
    )
    if json_:
        times = ("id", "created", "expires", "last_used")
        print_json(
            [{n: getattr(key, n) for n in times} | msgspec.structs.asdict(key.principal) for key in keys]
        )
        return
    rows = []
    for key in keys:
        who, used = key.principal, moment(key.last_used) if key.last_used else ""
        rows.append((key.id, str(who), who.tenant, ", ".join(who.roles), moment(key.expires), used))
    print_table(("id", "principal", "tenant", "roles", "expires", "last used"), rows)


@command.command(cls=Command, epilog=epilog("coterie api-keys revoke shop:app 3f9c2a7d1e6b8045"))
@target
@click.argument(
    "id", callback=lambda _, __, text: text.removeprefix("ck_")[:16]
)  # Keeps secrets out of logs.
@_sessions
@engine_options
@as_json
def revoke(target: str, id: str, sessions: bool, json_: bool, **options: Any) -> None:  # noqa: A002
    """Revoke a key. All nodes refuse it from the next request on."""
    app, config, _ = load(target, options)
    with_runtime(
        app, config, lambda runtime: ApiKeys(runtime, "session" if sessions else "API key").revoke(id)
    )
    if json_:
        print_json({"revoked": id})
    else:
        echo(f"revoked {id}")
