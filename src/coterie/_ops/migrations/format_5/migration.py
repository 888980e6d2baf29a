"""Converts runs, their indexes and journals, and Celery's revocations. All other data has kept its form."""

from __future__ import annotations

from coterie._core.effects import StepRecord
from coterie._core.maps.deadlines import deadline_of, with_deadline
from coterie._core.ports.run_table import is_run_key
from coterie._core.ports.store import Commit, Entry, Put
from coterie._core.runs.encoding import decode_run
from coterie._core.runs.keys import RunKeys
from coterie._core.runs.payloads import Payloads
from coterie._core.runs.ready_queues import EXTERNAL
from coterie._core.runs.state import RunRecord, Status, encode
from coterie._core.system import SystemClock
from coterie._core.tasks.workflow import declared_workflows

from ..editor import Editor
from .caught_errors import park_if_error_escapes
from .journals import EFFECT_PAGE, convert_cancellation, convert_child, convert_effect_page
from .records import convert_celery_arguments, convert_run, is_old, read_old_run

__all__ = ["Converter", "migrate_to_format_5"]

_INDEXES = ("by", "cancelled", "done", "failed", "own", "parked", "ready", "slot", "tally", "timer")
_OTHER_JOURNALS = ("topic/done/", "actor/step/", "reply/~")
"""The key prefixes under which event handlers, actors and services record their effects."""
_CELERY_HAS_BEGUN = encode(StepRecord("began", detail=encode(("Began", (0, "", "", "")))))
_MAX_LISTED = 20


async def migrate_to_format_5(editor: Editor) -> None:
    """Convert the data of Coterie 0.2."""
    converter = Converter(editor)
    for index in _INDEXES:
        await editor.delete(f"runs/{index}/")
    await editor.delete("runs/served/")  # The state of the queues' rate limits.
    await editor.rewrite("run/", converter.run)
    await editor.rewrite("runs/log/", converter.journal_of_run)
    for prefix in _OTHER_JOURNALS:
        await editor.rewrite(prefix, converter.effects)
    await editor.rewrite("map/celery-revoked/", converter.revocation)
    await editor.rewrite("expiry/celery-revoked/", converter.revocation_timer)
    await editor.delete("map/celery-beat/")
    await editor.delete("expiry/celery-beat/")
    editor.report(f"Converted {converter.runs:,} runs, of which {converter.parked:,} are parked")


class Converter:
    """Each method returns the change for one entry, or None."""

    def __init__(self, editor: Editor) -> None:
        self.runs = 0
        self.parked = 0
        self._editor = editor
        self._keys = RunKeys(editor.app.name)
        self._tasks = {name for name, each in declared_workflows(editor.app).items() if not each.has_body}

    def _payloads(self, path: str) -> Payloads:
        return Payloads(self._editor.store, self._keys, path, self._editor.app._payload_hook, None)

    async def run(self, entry: Entry) -> Commit | None:
        if not is_run_key(entry.key):
            return None
        if is_old(entry.value):
            run = await self._converted(entry)
        else:  # An interrupted migration has converted it, but its index entries were deleted again.
            run = decode_run(entry.value)
        self.runs += 1
        if run.status is Status.PARKED:
            self.parked += 1
            if self.parked <= _MAX_LISTED:
                self._editor.report(f"Parked: {run.path}: {run.outcome.error}")
        puts = [Put(entry.key, encode(run), entry.lease)]
        puts += [Put(index, b"", entry.lease) for index in self._editor.runs.indexes(run)]
        if run.routing.pool == EXTERNAL and run.ownership.was_interrupted and not run.has_ended:
            # Without this receipt, a task without `acks_late` would run a second time.
            journal = self._keys.journal(run.path, run.progress.generation)
            puts.append(Put(f"{journal}receipts/0/began", _CELERY_HAS_BEGUN))
        return Commit(tuple(puts))

    async def _converted(self, entry: Entry) -> RunRecord:
        old = read_old_run(entry.value)
        payloads = self._payloads(self._keys.path_in(entry.key))
        if old.was_parked and not old.ended:
            old.journal = await convert_cancellation(payloads, old.journal)
        if not old.digest:  # Celery's runs have none.
            arguments = convert_celery_arguments(await payloads.read(old.arguments))
            if arguments is not None:
                old.arguments = await payloads.keep(arguments, entry.lease)
                old.pool = EXTERNAL
        run = convert_run(old, is_task=old.pool == EXTERNAL or old.workflow in self._tasks)
        return await park_if_error_escapes(self._editor, payloads, run)

    async def journal_of_run(self, entry: Entry) -> Commit | None:
        _, _, _, task, id_, name = entry.key.split("/", 5)
        if name.endswith("-child/"):
            return convert_child(entry)
        if "/" in name:
            return await self.effects(entry)
        value = await convert_cancellation(self._payloads(f"{task}/{id_}"), entry.value)
        if value == entry.value:
            return None
        return Commit((Put(entry.key, value, entry.lease),))

    async def effects(self, entry: Entry) -> Commit | None:
        if not EFFECT_PAGE.fullmatch(entry.key):
            return None
        return await convert_effect_page(self._editor.store, self._payloads(entry.key), entry)

    async def revocation(self, entry: Entry) -> Commit:
        """A revocation now has a time. The present covers all messages that are waiting."""
        value = self._editor.app._payload_hook.encode(encode(SystemClock().time()))
        return _moved(entry, with_deadline(value, deadline_of(entry)))

    async def revocation_timer(self, entry: Entry) -> Commit:
        return _moved(entry, entry.value)


def _moved(entry: Entry, value: bytes) -> Commit:
    key = entry.key.replace("/celery-revoked/", "/celery-revocations/", 1)
    return Commit((Put(key, value),), (entry.key,))
