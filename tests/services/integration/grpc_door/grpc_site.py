"""A node that serves gRPC, and a client that knows it only from `coterie services proto` and protoc."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import descriptor_pool, json_format, message_factory
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from grpc_tools import protoc

from coterie import App
from coterie._core.node import Node, NodeConfig
from coterie.services import ServiceSettings
from coterie.services.grpc.schema import ProtoSchema
from coterie.services.grpc.text import proto_text
from coterie.services.http.workflows import served_services

TOKEN = "0123456789abcdef"
BEARER = ("authorization", f"Bearer {TOKEN}")


def compiled(text: str, folder: Path) -> FileDescriptorProto:
    (folder / "app.proto").write_text(text)
    assert protoc.main(["protoc", f"-I{folder}", f"--descriptor_set_out={folder}/app.pb", "app.proto"]) == 0
    return FileDescriptorSet.FromString((folder / "app.pb").read_bytes()).file[0]


class Client:
    def __init__(self, node: Node, file: FileDescriptorProto, channel: grpc.aio.Channel) -> None:
        self.node, self.channel, self.address = node, channel, node.runtime.addresses["grpc"]
        self._file = descriptor_pool.DescriptorPool().AddSerializedFile(file.SerializeToString())

    def request(self, name: str, given: dict[str, Any]) -> Any:
        return json_format.ParseDict(given, message_factory.GetMessageClass(self._method(name).input_type)())

    def begin(self, name: str, given: dict[str, Any] | bytes | None = None, **options: Any) -> Any:
        """Begin a call of `Service/Method`, with a request in protobuf's JSON, or in bytes."""
        method = self._method(name)
        data = given if isinstance(given, bytes) else self.request(name, given or {}).SerializeToString()
        kind = self.channel.unary_stream if method.server_streaming else self.channel.unary_unary
        read = message_factory.GetMessageClass(method.output_type).FromString
        return kind(f"/{self._file.package}.{name}", response_deserializer=read)(data, **options)

    async def value(self, name: str, given: dict[str, Any] | bytes | None = None, **options: Any) -> Any:
        return (await self.begin(name, given, **options)).value

    def _method(self, name: str) -> Any:
        service, method = name.split("/")
        return self._file.services_by_name[service].methods_by_name[method]


async def refusal(call: Any) -> tuple[str, str, str]:
    """Return the code, the outcome and the details of a call that has failed."""
    outcome = (await call.trailing_metadata()).get("coterie-outcome") or ""
    return (await call.code()).name, outcome, await call.details()


@asynccontextmanager
async def serving(app: App, folder: Path, token: str = "", **gateway: Any) -> AsyncIterator[Client]:
    address = "127.0.0.1:0"
    settings = ServiceSettings(grpc=address, workflows=gateway.pop("workflows", {}))
    config = NodeConfig(
        http=address, http_token=token, data=str(folder), gateway=gateway, extensions=(settings,)
    )
    file = compiled(proto_text(ProtoSchema(app.name, served_services(app, config).values())), folder)
    node = Node(app, config)
    await node.start()
    try:
        # grpcio would widen its window by the delays that it measures, and so buffer more on a busy machine.
        fixed_window = [("grpc.http2.bdp_probe", 0)]
        async with grpc.aio.insecure_channel(node.runtime.addresses["grpc"], fixed_window) as channel:
            yield Client(node, file, channel)
    finally:
        await node.close()
