"""`coterie services proto`: the schema for gRPC clients."""

from __future__ import annotations

from coterie._core.gateway import GatewayConfig
from ..grpc import needs_extra
from ..http.workflows import describe_workflows
from coterie._core.cli import generator
from coterie._core.cli.generator import Program
from coterie._core.cli.options import as_json

__all__ = ["command"]


@generator.command("services proto", (as_json,))
def command(program: Program) -> None:
    """Print the .proto file of what `coterie run --grpc` serves. No node needs to run.

    Examples:
        coterie services proto shop.py > shop.proto
    """
    with needs_extra():
        from ..grpc.schema import ProtoSchema
        from ..grpc.text import proto_text

    app, config = program.app, GatewayConfig.from_table(program.config.gateway, token="")
    services = {**app.services, **describe_workflows(app, config.workflows)}
    text = proto_text(ProtoSchema(app.name, services.values()))
    program.report(text, proto=text)
