"""The tables. All prefixes share them, since a change of the schema can take minutes."""

from __future__ import annotations

import asyncio

from google.cloud.spanner_admin_database_v1 import types
from google.longrunning.operations_pb2 import GetOperationRequest, Operation

from coterie.errors import Outcome, Unavailable

from .client import SpannerClient

__all__ = ["ADMIN", "BY_LEASE", "CHANGES", "RECORDS", "SHARDS", "create_tables"]

ADMIN = "/google.spanner.admin.database.v1.DatabaseAdmin/"
RECORDS, BY_LEASE, CHANGES = "CoterieRecords", "CoterieRecordsByLease", "CoterieChanges"
SHARDS = 16
"""Changes are ordered by time. Without shards, one server would have to write them all."""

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
"""Spanner applies them in order. So whoever finds the last table has everything."""


async def create_tables(client: SpannerClient, database: str) -> None:
    """Create what is missing. Raises `Unavailable` if that fails, as it may when two nodes do it at once."""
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
