"""Keeps the journals of the steps that failed a run, so that a retry repeats none of their effects.

The end of a run deletes all entries under its journal's prefix. So the entries of the steps that a retry
would continue are first packed into those steps' records, in place of the result that they lack. They then
expire with the run. After a retry, the next owner unpacks them before it executes anything.
"""

from collections import defaultdict
from collections.abc import Collection
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from ..codec import record_decoder
from ..effects import StepRecord, read_record
from ..effects.pages import TRIES, with_first_version
from ..ports.store import Put
from ..storage.reading import read_all
from .journal import CHILD, RESUME, START_SUFFIX, OnRetry, read_detail
from .payloads import blob_prefix
from .remote_waits import REMOTE_SUFFIX
from .state import encode
from .writer import RunWriter

_PUTS_PER_COMMIT = 20
_BYTES_PER_COMMIT = 128 * 1024


class _ArchivedEntry(NamedTuple):
    name: str
    """The key, without the journal's prefix."""
    record: StepRecord
    was_blob: bool
    """Whether the record's result was a blob, which has been replaced by its value."""


_read_archive = record_decoder(list[_ArchivedEntry], "the journal of a failed step")


async def archive_steps(writer: RunWriter, failed: Collection[str]) -> None:
    """Prepare the records of a run that is about to end. A retry continues at the positions in `failed`."""
    archives = await _read_step_entries(writer)
    for position, record in writer.records.items():
        if position in failed or is_reopened(position, record):
            detail = replace(read_detail(record.detail), on_retry=OnRetry.EXECUTE)
            archive = b""
            entries = archives.get(position.removesuffix(START_SUFFIX))
            if entries:
                archive = encode(entries)
            writer.records[position] = StepRecord(record.name, archive, encode(detail))


def is_reopened(position: str, record: StepRecord) -> bool:
    """Return whether this is the start record of a step that a retry executes again."""
    return position.endswith(START_SUFFIX) and read_detail(record.detail).on_retry is OnRetry.EXECUTE


async def _read_step_entries(writer: RunWriter) -> dict[str, list[_ArchivedEntry]]:
    """Return the entries of the steps that have not succeeded, by position, except for `tries`."""
    archives: defaultdict[str, list[_ArchivedEntry]] = defaultdict(list)
    if not writer.has_stray_keys and all(key.endswith(f"/{TRIES}") for key in writer.journal.keys):
        return archives
    prefix = writer.journal.prefix
    for entry in await writer.retry_outages(partial(read_all, writer.runs.store, prefix)):
        name = entry.key.removeprefix(prefix)
        folder, slash, rest = name.partition("/")
        position = folder.partition("-")[0]
        if not slash or rest == TRIES or _has_succeeded(writer, position):
            continue
        record = with_first_version(entry, read_record(entry.value))
        was_blob = bool(blob_prefix(record.result))
        if was_blob:
            record = replace(record, result=await writer.read_payload(record.result))
        archives[position].append(_ArchivedEntry(name, record, was_blob))
    return archives


def _has_succeeded(writer: RunWriter, position: str) -> bool:
    record = writer.records.get(position)
    return record is not None and read_detail(record.detail).cause is None


async def restore_steps(writer: RunWriter) -> None:
    """Store the entries that `archive_steps` has packed. After a crash, this can safely be repeated."""
    for position, record in list(writer.records.items()):
        if record.result and is_reopened(position, record):
            await _store_entries(writer, _read_archive(record.result))
            writer.add(position, replace(record, result=b""))
    await writer.save()


async def _store_entries(writer: RunWriter, entries: list[_ArchivedEntry]) -> None:
    puts: list[Put] = []
    for entry in entries:
        record = entry.record
        if entry.was_blob:
            record = replace(record, result=await writer.store_records(record.result))
        put = Put(writer.journal.prefix + entry.name, encode(record))
        size = sum(len(each.value) for each in (*puts, put))
        if puts and (len(puts) == _PUTS_PER_COMMIT or size > _BYTES_PER_COMMIT):
            await writer.commit(tuple(puts))
            puts.clear()
        writer.journal.keys.add(put.key)
        puts.append(put)
    await writer.commit(tuple(puts))


def with_resume_entry(position: str, start: StepRecord, options: bytes) -> StepRecord:
    """Add a `RESUME` entry to the archive of a step that a retry has reopened."""
    resume = _ArchivedEntry(position + RESUME, StepRecord("", options), was_blob=False)
    entries = _read_archive(start.result) if start.result else []
    others = [entry for entry in entries if entry.name != resume.name]
    return replace(start, result=encode([*others, resume]))


def has_child(record: StepRecord) -> bool:
    """Return whether an archived step has started a child run, in this app or in another."""
    entries = _read_archive(record.result) if record.result else []
    return any(entry.name.endswith((CHILD, REMOTE_SUFFIX)) for entry in entries)


def child_in(record: StepRecord) -> str:
    """Return the path of the child run that an archived step has started, or an empty string."""
    if record.result:
        for entry in _read_archive(record.result):
            if entry.name.endswith(CHILD):
                return entry.record.name
    return ""
