"""`coterie security can`: what a principal may do, and why."""

import sys
from typing import Annotated

from coterie import App, Principal, Workflow
from coterie._core.errors import most_similar
from coterie._core.maps.kinds import maps_of
from coterie._ops.admin.registry import Cli
from coterie._ops.cli.api_keys import Roles, checked_roles
from coterie._ops.cli.generator import CliProgram, command
from coterie._ops.cli.options import as_json
from coterie._ops.cli.output import echo, print_json, print_table
from coterie.errors import InvalidArgument

from .permissions import permissions_of


@command("security can", (as_json,))
def can(
    program: CliProgram,
    principal: str,
    what: tuple[str, ...] = (),
    *,
    groups: Annotated[tuple[str, ...], Cli("--group")] = (),
    roles: Roles = (),
) -> None:
    """Say whether PRINCIPAL may do WHAT, and why. Exits with 1 if not. No node has to run.

    WHAT is a method, or an action and a name: read or write MAP, publish or subscribe TOPIC, start or manage
    WORKFLOW. Without WHAT, it lists everything.

    Options:
        --group: A group that its token names. Repeatable.

    Examples:
        coterie security can shop:app user:ada@example.org Shop.buy
        coterie security can shop:app user:ada write stock --group staff
        coterie security can shop:app anonymous
    """
    app = program.app
    kind, _, name = principal.partition(":")
    if principal != "anonymous" and not (name and kind in {"user", "service", "cert", "app"}):
        hint = "write user:NAME, service:NAME, cert:NAME, app:NAME or anonymous"
        raise InvalidArgument(f"{principal!r} is not a principal", hint=hint)
    who = Principal(kind, name, groups, checked_roles(app, roles))
    permissions = permissions_of(app)
    operations = {" ".join(each): each for each in _operations(app)}
    asked = " ".join(("call", *what) if len(what) == 1 else what)
    if asked and asked not in operations:
        near = most_similar(asked, operations)
        hint = f"did you mean {near!r}?" if near else "leave it out to list everything"
        raise InvalidArgument(f"the app has no operation {asked!r}", hint=hint)
    selected = [asked] if asked else list(operations)
    decisions = {each: permissions.explain(who, *operations[each]) for each in selected}
    if program.json:
        print_json({each: {"answer": answer, "reasons": why} for each, (answer, why) in decisions.items()})
    elif asked:
        answer, why = decisions[asked]
        echo("\n  ".join((answer, *why)))
    else:
        rows = [(each, answer, why[-1]) for each, (answer, why) in decisions.items()]
        print_table(("operation", "allowed", "why"), rows)
    if asked and decisions[asked][0] == "no":
        sys.exit(1)


def _operations(app: App) -> list[tuple[str, str]]:
    operations = list(permissions_of(app).operations)
    for name in maps_of(app):
        operations += [("read", name), ("write", name)]
    for name in app.declared(Workflow):
        operations += [("start", name), ("manage", name)]
    return [*operations, ("view", "pages"), ("view", "metrics")]
