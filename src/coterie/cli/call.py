"""`coterie call`: one call to a service of a running cluster."""

from __future__ import annotations

from typing import Any

import click

from ..calls.services import MethodSpec
from ..errors import Outcome, Unavailable
from ..gateway.admin.services import find_method, methods_of, replies, signature_of
from ..node import App, NodeConfig
from .options import (
    Command,
    as_json,
    connected,
    engine_options,
    epilog,
    load,
    no_node,
    read_json,
    run_async,
    target,
    tenant,
)
from .output import declared, echo, print_json, print_line, print_table

__all__ = ["command"]


@click.command(
    "call",
    cls=Command,
    epilog=epilog(
        """coterie call examples/shop.py                                    # lists the methods""",
        """coterie call examples/shop.py Shop.available '{"sku": "tea"}'""",
        """coterie call examples/shop.py Shop.restock '{"sku": "tea", "quantity": 10}'""",
        """coterie call examples/shop.py Shop.follow '{"sku": "tea"}'        # streams until Ctrl-C""",
        """coterie call examples/shop.py Shop.buy - < order.json""",
    ),
)
@target
@click.argument("method", required=False)
@click.argument("arguments", default="{}")
@click.option(
    "--timeout",
    "timeout_s",
    type=click.FloatRange(0, 86400, min_open=True),
    metavar="SECONDS",
    help="How long to wait at most.  [default: 5 for a result, no end for a stream]",
)
@tenant
@engine_options
@as_json
def command(
    target: str, method: str | None, arguments: str, timeout_s: float | None, json_: bool, **options: Any
) -> None:
    """Call METHOD (Service.method) of the app TARGET with ARGUMENTS, a JSON object by parameter name.

    Prints the result as JSON; the items of a stream as they come, one a line. ARGUMENTS are read from
    standard input when they are `-`. Without METHOD it lists what can be called.
    """
    app, config, _ = load(target, options)
    if method is None:
        _list(app, as_json=json_)
        return
    spec = find_method(app, method)
    text = read_json(arguments, "ARGUMENTS", f"for instance '{_sample(spec)}', in quotes for the shell")
    try:
        values = spec.decode_named(text)
        run_async(_call(app, config, target, spec, values, timeout_s))
    except Exception as error:
        told = declared(app, error)
        if told is None:
            raise
        raise told from error


def _list(app: App, *, as_json: bool) -> None:
    found = [(name, signature_of(spec), spec.doc) for name, spec in sorted(methods_of(app).items())]
    if as_json:
        facts = [{"method": name, "signature": signature, "doc": doc} for name, signature, doc in found]
        print_json({"app": app.name, "methods": facts})
    elif not found:
        echo(f"the app {app.name!r} has no service")
    else:
        rows = [(name + signature, (doc.splitlines() or [""])[0]) for name, signature, doc in found]
        print_table(("method", ""), rows)


def _sample(spec: MethodSpec) -> str:
    names = ", ".join(f'"{parameter.name}": ...' for parameter in spec.parameters)
    return f"{{{names}}}"


async def _call(
    app: App, config: NodeConfig, target: str, method: MethodSpec, arguments: Any, timeout_s: float | None
) -> None:
    async with connected(app, config, timeout_s=timeout_s) as connection:
        try:
            async for reply in replies(app, method, arguments):
                print_line(reply)
        except Unavailable as error:
            if error.outcome is Outcome.NOT_APPLIED and not await connection.status():
                raise no_node(app, config, target) from error
            raise
