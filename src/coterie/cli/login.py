"""`coterie login`: prints a link that logs a browser in."""

from __future__ import annotations

from typing import Any

import click

from ..kernel import Runtime
from ..kernel.membership import MembershipBlock
from ..ports.context import Principal
from ..security.api_keys import ApiKeys
from ..security.permissions import VIEWER
from .api_keys import checked_roles, roles_option
from .options import Command, as_json, engine_options, epilog, load, no_node, target, with_runtime
from .output import echo, print_json

__all__ = ["command"]


@click.command(
    "login",
    cls=Command,
    epilog=epilog(
        "coterie login shop:app ada", "coterie login shop:app ada --role clerk --url https://shop.example"
    ),
)
@target
@click.argument("name")
@roles_option
@click.option(
    "--url", default="", help="Where browsers reach the gateway; by default, the address of a node."
)
@engine_options
@as_json
def command(target: str, name: str, roles: tuple[str, ...], url: str, json_: bool, **options: Any) -> None:
    """Print a link that logs a browser in as user:NAME. It works once, within ten minutes.

    Nodes accept it if coterie.toml has login = true in [gateway]. The user may see the gateway's pages.
    The console needs --role coterie-observer to look, or --role coterie-operator to act.
    """
    app, config, _ = load(target, options)
    who = Principal("user", name, roles=(VIEWER.name, *checked_roles(app, roles)))

    async def create(runtime: Runtime) -> str:
        base = url or next((each.http for each in runtime.block(MembershipBlock).members if each.http), "")
        if not base:
            raise no_node(app, config, target)
        return f"{base.rstrip('/')}/login#{await ApiKeys(runtime, 'login link').create(who, 600)}"

    link = with_runtime(app, config, create)
    if json_:
        print_json({"link": link})
    else:
        echo(link)
