"""Renders an app's protobuf schema as the text of a `.proto` file."""

from collections.abc import Iterator

from google.protobuf.descriptor_pb2 import DescriptorProto
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field

from .schema import ProtoSchema


def proto_text(schema: ProtoSchema) -> str:
    """Return the text from which `protoc` makes the same descriptor as the server has."""
    return "\n".join(_lines(schema))


def _lines(schema: ProtoSchema) -> Iterator[str]:
    def comment(name: str, indent: str = "") -> list[str]:
        return [f"{indent}// {line}".rstrip() for line in schema.comments[name].splitlines()]

    yield "// Written by `coterie services proto`. The number of a field is a hash of its name."
    yield from ('syntax = "proto3";', "", f"package {schema.file.package};")
    for service in schema.file.service:
        yield from ("", *comment(service.name), f"service {service.name} {{")
        for rpc in service.method:
            response = ("stream " if rpc.server_streaming else "") + _short(rpc.output_type)
            yield from comment(f"{service.name}.{rpc.name}", "  ")
            yield f"  rpc {rpc.name}({_short(rpc.input_type)}) returns ({response});"
        yield "}"
    for message in schema.file.message_type:
        yield from ("", *comment(message.name), f"message {message.name} {{")
        for field in message.field:
            yield from comment(f"{message.name}.{field.name}", "  ")
            yield f"  {_declaration(message, field)} {field.name} = {field.number};"
        yield "}"


def _declaration(message: DescriptorProto, field: Field) -> str:
    for entry in message.nested_type:
        if field.type_name.split(".")[2:] == [message.name, entry.name]:
            return f"map<string, {_type(entry.field[1])}>"
    if field.label == Field.LABEL_REPEATED:
        return f"repeated {_type(field)}"
    return f"optional {_type(field)}" if field.proto3_optional else _type(field)


def _type(field: Field) -> str:
    if field.type_name.endswith("Entry"):  # The hidden message of a map may have the same short name.
        return field.type_name
    return _short(field.type_name) or Field.Type.Name(field.type).removeprefix("TYPE_").lower()


def _short(full_name: str) -> str:
    return full_name.rpartition(".")[2]
