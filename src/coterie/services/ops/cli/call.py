"""`coterie services call`: one call to a service of a running cluster."""

from typing import Annotated

from msgspec import Meta

from coterie import App
from coterie._core.concurrency.loops import run_async
from coterie._ops.admin.registry import Cli
from coterie._ops.cli.generator import CliProgram, command
from coterie._ops.cli.options import connected, no_node, read_json
from coterie._ops.cli.output import DeclaredFailure, echo, print_json, print_line, print_table
from coterie.errors import CoterieError, Outcome, Unavailable

from ...spec import MethodSpec
from ..admin import find_method, methods_of, replies, signature_of


@command("services call", acts=True)
def call(
    program: CliProgram,
    method: str | None = None,
    arguments: str = "{}",
    *,
    timeout_s: Annotated[float | None, Meta(gt=0, le=86400), Cli("--timeout")] = None,
) -> None:
    """Call a method of a service of TARGET, or list what can be called.

    METHOD is Service.method, and ARGUMENTS a JSON object by parameter name; `-` reads it from standard input.
    Prints the result as JSON; the items of a stream as they come, one a line.

    Options:
        --timeout SECONDS: How long to wait at most. [default: 5 for a result, no end for a stream]

    Examples:
        coterie services call examples/shop.py                                    # lists the methods
        coterie services call examples/shop.py Shop.available '{"sku": "tea"}'
        coterie services call examples/shop.py Shop.restock '{"sku": "tea", "quantity": 10}'
        coterie services call examples/shop.py Shop.follow '{"sku": "tea"}'        # streams until Ctrl-C
        coterie services call examples/shop.py Shop.buy - < order.json
    """
    app = program.app
    if method is None:
        _list(app, json_=program.json)
        return
    spec = find_method(app, method)
    text = read_json(arguments, "ARGUMENTS", f"for instance '{_sample(spec)}', in quotes for the shell")
    try:
        values = spec.decode_named(text)
        run_async(_call(program, spec, values, timeout_s))
    except Exception as error:
        failure = _as_declared(app, error)
        if failure is None:
            raise
        raise failure from error


def _list(app: App, *, json_: bool) -> None:
    found = [(name, signature_of(spec), spec.doc) for name, spec in sorted(methods_of(app).items())]
    if json_:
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


async def _call(program: CliProgram, method: MethodSpec, arguments: object, timeout_s: float | None) -> None:
    app = program.app
    config = program.config
    async with connected(app, config, timeout_s=timeout_s) as connection:
        try:
            async for reply in replies(app, method, arguments):
                print_line(reply)
        except Unavailable as error:
            if error.outcome is Outcome.NOT_APPLIED and not await connection.status():
                raise no_node(app, config) from error
            raise


def _as_declared(app: App, error: Exception) -> DeclaredFailure | None:
    """Convert one of the app's declared errors into a CLI error. Return None for any other error."""
    found = app._errors.find(error)
    if found is None:
        return None
    if isinstance(error, CoterieError):
        failure = DeclaredFailure(error.message, hint=error.hint, outcome=error.outcome)
    else:
        failure = DeclaredFailure(str(error))
    failure.name = found[0]
    return failure
