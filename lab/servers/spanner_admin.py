"""Creates a database in Spanner's emulator, which starts without any."""

import grpc
import grpc.aio
from google.cloud.spanner_admin_database_v1.types import CreateDatabaseRequest
from google.cloud.spanner_admin_instance_v1.types import CreateInstanceRequest

from .admin import NotYet
from .network import Address

_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


async def create_database(address: Address, name: str) -> None:
    """Create the database of this full name and its instance, unless they exist. Raises `NotYet`."""
    instance, _, database = name.partition("/databases/")
    project, _, instance_id = instance.partition("/instances/")
    requests = {
        "instance.v1.InstanceAdmin/CreateInstance": CreateInstanceRequest.pb()(
            parent=project, instance_id=instance_id
        ),
        "database.v1.DatabaseAdmin/CreateDatabase": CreateDatabaseRequest.pb()(
            parent=instance, create_statement=f"CREATE DATABASE `{database}`"
        ),
    }
    async with grpc.aio.insecure_channel(str(address), _OPTIONS) as channel:
        for method, request in requests.items():
            try:
                await channel.unary_unary(f"/google.spanner.admin.{method}")(
                    request.SerializeToString(), timeout=5
                )
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.ALREADY_EXISTS:
                    raise NotYet(f"{method}: {error.details()}") from error
