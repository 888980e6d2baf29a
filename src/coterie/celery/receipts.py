"""Receipts record that a Celery task has begun or finished, for the node that takes over after a crash.

A claim does not show that a task has begun, because Celery may still hold it. So the node stores `Began`, as
a broker stores an acknowledgement. A task without a receipt is delivered again. If only the node has died,
the worker stores what the node may have missed. Receipts are deleted with the run's journal.
"""

from collections.abc import Sequence

import msgspec

from coterie._core.effects import StepRecord, read_record
from coterie._core.ports.context import current
from coterie._core.ports.store import Commit, Put
from coterie._core.runs.client import Runs
from coterie._core.runs.state import RunRecord, encode
from coterie._core.runs.writer import RunWriter
from coterie._core.storage.reading import read_all

from .link import Began, Finished, Ticket

_decode = msgspec.msgpack.Decoder(Began | Finished).decode


def receipts_prefix(runs: Runs, run: RunRecord) -> str:
    """Return the key prefix of the records which say that a run's task has begun or finished."""
    return f"{runs.keys.journal(run.path, run.progress.generation)}receipts/{run.progress.retries}/"


def _put(receipt: Began | Finished, lease: int = 0) -> Put:
    name = "began"
    if isinstance(receipt, Finished):
        name = "finished"
    return Put(receipt.ticket.receipts + name, encode(StepRecord(name, detail=encode(receipt))), lease)


async def store_as_owner(writer: RunWriter, receipt: Began) -> None:
    """Record that a task has begun, provided that this node still owns the task's run."""
    put = _put(receipt)
    writer.journal.keys.add(put.key)
    await writer.commit((put,))


async def store_without_node(receipts: Sequence[Began | Finished]) -> None:
    """Record that tasks have begun or finished, from a worker whose node has died.

    The records expire, because their runs may have ended already.
    """
    runs = current().bindings[Runs]
    lease = await runs.retention.lease()
    puts = tuple(_put(receipt, lease) for receipt in receipts)
    per_commit = runs.store.guarantees.max_commit_keys
    for first in range(0, len(puts), per_commit):
        unique = {put.key: put for put in puts[first : first + per_commit]}
        await runs.store.commit(Commit(tuple(unique.values())))


async def read_receipt(runs: Runs, ticket: Ticket) -> Began | Finished | None:
    """Return a task's stored `Finished` record, or else its `Began` record, or else None."""
    entries = await read_all(runs.store, ticket.receipts)
    if not entries:
        return None
    receipt: Began | Finished = _decode(read_record(entries[-1].value).detail)
    return receipt
