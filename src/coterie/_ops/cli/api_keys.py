"""`coterie security api-keys` and `coterie security login`: credentials for programs and for users."""

from typing import Annotated

import msgspec
from msgspec import Meta

from coterie._core.cluster.membership import MembershipBlock
from coterie._core.errors import InvalidArgument
from coterie._core.kernel.authorization import VIEWER
from coterie._core.kernel.declarations import checked_name
from coterie._core.kernel.runtime import Runtime
from coterie._core.node import App
from coterie._core.ports.context import Principal

from ..admin.registry import Cli
from ..http.api_keys import ApiKeys
from .generator import CliProgram, command
from .options import no_node
from .output import pick, print_json, print_rows

Roles = Annotated[tuple[str, ...], Cli("--role", help="A role that the credential carries. May be repeated.")]
_KeyId = Annotated[str, Cli(parse=lambda text: text.removeprefix("ck_")[:16])]
"""A key's id. If a user passes the whole key, it is cut down to the id so that the secret is not logged."""
_Sessions = Annotated[bool, Cli(help="Work on browser sessions instead of API keys.")]


def checked_roles(app: App, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return `names`. Raises `InvalidArgument` unless the app has all of these roles."""
    known = app.authorizer.roles
    if unknown := set(names).difference(known):
        raise InvalidArgument(
            f"there is no role {min(unknown)!r}", hint=f"declared roles: {', '.join(known)}"
        )
    return names


@command("security api-keys create", acts=True)
def create(
    program: CliProgram,
    name: str,
    *,
    roles: Roles = (),
    days: Annotated[int, Meta(ge=1, le=3660)] = 90,
) -> None:
    """Print a new key for the principal service:NAME. The key cannot be shown again.

    If another app calls this one, write its name as app:NAME, which is also its principal in tests.

    Options:
        --days: The lifetime of the key.

    Examples:
        coterie security api-keys create shop:app reports --role clerk --days 30
        coterie security api-keys create shop:app app:billing
    """
    kind = "app" if name.startswith("app:") else "service"
    name = checked_name("a key", name.removeprefix("app:"))
    who = Principal(kind, name, roles=checked_roles(program.app, roles))
    key = program.run(lambda runtime: ApiKeys(runtime).create(who, days * 86400))
    program.report(key, id=key.split("_")[1], key=key)


@command("security api-keys list")
def list_keys(program: CliProgram, *, sessions: _Sessions = False) -> None:
    """List the keys. Times are UTC. The time of last use may be up to an hour out of date.

    Examples:
        coterie security api-keys shop:app
    """
    keys = program.run(lambda runtime: ApiKeys(runtime, "session" if sessions else "API key").all())
    if program.json:
        print_json(
            [
                pick(key, "id created expires last_used") | msgspec.structs.asdict(key.principal)
                for key in keys
            ]
        )
        return
    rows = []
    for key in keys:
        who = {"principal": key.principal, "roles": list(key.principal.roles)}
        rows.append({"id": key.id, **who, "expires": key.expires, "last_used": key.last_used or None})
    print_rows(rows, "There are no sessions." if sessions else "There are no keys.")


@command("security api-keys revoke", acts=True)
def revoke(program: CliProgram, id: _KeyId, *, sessions: _Sessions = False) -> None:  # noqa: A002
    """Revoke a key. All nodes refuse it from the next request on.

    Examples:
        coterie security api-keys revoke shop:app 3f9c2a7d1e6b8045
    """
    program.run(lambda runtime: ApiKeys(runtime, "session" if sessions else "API key").revoke(id))
    program.report(f"revoked {id}", revoked=id)


@command("security login", acts=True)
def login(program: CliProgram, name: str, *, roles: Roles = (), url: str = "") -> None:
    """Print a link that logs a browser in as user:NAME. The link works once, within ten minutes.

    Nodes accept the link with --console, or login = true in [gateway]. The user may see the gateway's pages.
    Viewing the console needs --role coterie-observer, and acting in it needs --role coterie-operator.

    Options:
        --url: The URL at which browsers reach the gateway. Defaults to the address of a node.

    Examples:
        coterie security login shop:app ada
        coterie security login shop:app ada --role clerk --url https://shop.example
    """
    who = Principal("user", name, roles=(VIEWER, *checked_roles(program.app, roles)))

    async def create_link(runtime: Runtime) -> str:
        base = url or next((each.http for each in runtime.block(MembershipBlock).members if each.http), "")
        if not base:
            raise no_node(program.app, program.config)
        return f"{base.rstrip('/')}/login#{await ApiKeys(runtime, 'login link').create(who, 600)}"

    link = program.run(create_link)
    program.report(link, link=link)
