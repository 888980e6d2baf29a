"""The engine's tables in Spanner. All prefixes share them, since a schema change can take minutes."""

import asyncio

from google.cloud.spanner_admin_database_v1 import types
from google.longrunning.operations_pb2 import GetOperationRequest, Operation

from coterie.errors import Outcome, Unavailable

from .client import SpannerClient

ADMIN = "/google.spanner.admin.database.v1.DatabaseAdmin/"
RECORDS = "CoterieRecords"
BY_LEASE = "CoterieRecordsByLease"
CHANGES = "CoterieChanges"
SHARDS = 16
"""The number of shards of the table of changes. Its keys are timestamps, so one shard would be a hotspot."""

_VERSION = "Version TIMESTAMP NOT NULL OPTIONS (allow_commit_timestamp = true)"
_STATEMENTS = (
    f"""CREATE TABLE IF NOT EXISTS {RECORDS} (
        Prefix STRING(32) NOT NULL, Name BYTES(MAX) NOT NULL, Value BYTES(MAX) NOT NULL,
        {_VERSION}, Lease INT64
    ) PRIMARY KEY (Prefix, Name)""",
    f"CREATE NULL_FILTERED INDEX IF NOT EXISTS {BY_LEASE} ON {RECORDS} (Prefix, Lease) STORING (Version)",
    f"""CREATE TABLE IF NOT EXISTS {CHANGES} (
        Prefix STRING(32) NOT NULL, Shard INT64 NOT NULL, {_VERSION},
        Name BYTES(MAX) NOT NULL, Value BYTES(MAX)
    ) PRIMARY KEY (Prefix, Shard, Version, Name),
    ROW DELETION POLICY (OLDER_THAN(Version, INTERVAL 1 DAY))""",
)
"""The DDL statements. Spanner applies them in order, so the schema is complete if the last table exists."""


async def create_tables(client: SpannerClient, database: str) -> None:
    """Create the missing tables and index. Raises `Unavailable` on failure, as when two nodes race."""
    request = types.UpdateDatabaseDdlRequest.pb()(database=database, statements=_STATEMENTS)
    operation = Operation.FromString(await client.call("UpdateDatabaseDdl", request, service=ADMIN))
    while not operation.done:
        await asyncio.sleep(1)
        request = GetOperationRequest(name=operation.name)
        answer = await client.call("GetOperation", request, service="/google.longrunning.Operations/")
        operation = Operation.FromString(answer)
    if operation.HasField("error"):
        message = f"the tables were not created: {operation.error.message}"
        raise Unavailable(message, outcome=Outcome.NOT_APPLIED)
