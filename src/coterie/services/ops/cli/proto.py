"""`coterie services proto`: the schema for gRPC clients."""

from coterie._ops.cli.generator import CliProgram, command
from coterie._ops.cli.options import as_json

from ...grpc import needs_extra
from ...http.workflows import served_services


@command("services proto", (as_json,))
def print_proto(program: CliProgram) -> None:
    """Print the .proto file of what `coterie run --grpc` serves. No node needs to run.

    Examples:
        coterie services proto shop.py > shop.proto
    """
    with needs_extra():
        from ...grpc.schema import ProtoSchema
        from ...grpc.text import proto_text

    app = program.app
    services = served_services(program.app, program.config)
    text = proto_text(ProtoSchema(app.name, services.values()))
    program.report(text, proto=text)
