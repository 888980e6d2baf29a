"""Converts the few journal records whose form has changed since 0.2."""

from __future__ import annotations

import re

import msgspec
from msgspec.structs import replace

from coterie._core.effects import StepRecord, read_record
from coterie._core.effects.journal import RAW
from coterie._core.effects.pages import with_first_version
from coterie._core.effects.records import Record
from coterie._core.errors import CorruptData
from coterie._core.ports import Store
from coterie._core.ports.store import Commit, Entry, Put
from coterie._core.runs.journal import CANCEL, read_detail, read_journal
from coterie._core.runs.payloads import Payloads
from coterie._core.runs.state import encode

from .records import convert_run, is_old, read_old_run

__all__ = ["EFFECT_PAGE", "convert_cancellation", "convert_child", "convert_effect_page"]

EFFECT_PAGE = re.compile(r".*/\d{9}")
"""Matches the key of a page of the effects that a step, a handler or a method has recorded."""


async def convert_cancellation(payloads: Payloads, stored: bytes) -> bytes:
    """Convert a workflow's journal page. The record of a cancellation has moved a flag to a new field."""
    if not stored:
        return stored
    records = read_journal(await payloads.read(stored))
    if CANCEL not in records:
        return stored
    detail = read_detail(records[CANCEL].detail)
    if not detail.interrupted:
        return stored
    detail = replace(detail, interrupted=False, interrupts_all=True)
    records[CANCEL] = replace(records[CANCEL], detail=encode(detail))
    return await payloads.keep(encode(records))


def convert_child(entry: Entry) -> Commit | None:
    """Convert the copy of a finished child's record in its parent's journal."""
    record = read_record(entry.value)
    if not is_old(record.detail):
        return None
    record = replace(record, detail=encode(convert_run(read_old_run(record.detail))))
    return Commit((Put(entry.key, encode(record), entry.lease),))


async def convert_effect_page(store: Store, payloads: Payloads, entry: Entry) -> Commit | None:
    """Convert the recorded results and statuses of other runs. A large page is stored in several parts."""
    page = read_record(entry.value)
    last = (await payloads.read(page.result)).removeprefix(RAW)
    part_count = last[0]
    body = b""
    for number in range(part_count):
        part = await store.get(f"{entry.key}.{number}")
        if part is None:
            raise CorruptData("a part of this page is gone")
        body += (await payloads.read(read_record(part.value).result)).removeprefix(RAW)
    records = msgspec.msgpack.decode(body + last[1:], type=list[Record])
    converted = [replace(record, answer=_convert_answer(record)) for record in records]
    if converted == records:
        return None
    body = encode(converted)
    size = len(body) // (part_count + 1)
    puts = []
    for number in range(part_count):
        result = payloads.encode(RAW + body[number * size : (number + 1) * size])
        puts.append(Put(f"{entry.key}.{number}", encode(StepRecord("part", result)), entry.lease))
    result = payloads.encode(RAW + bytes([part_count]) + body[part_count * size :])
    page = with_first_version(entry, replace(page, result=result))
    return Commit((*puts, Put(entry.key, encode(page), entry.lease)))


def _convert_answer(record: Record) -> bytes:
    if record.failed:
        return record.answer
    if record.name.startswith("result of ") and is_old(record.answer):
        return encode(convert_run(read_old_run(record.answer)))
    if record.name.startswith("status of "):
        status = msgspec.msgpack.decode(record.answer)
        if status["status"] == "due":
            return encode(status | {"status": "queued"})
    return record.answer
