"""Lets an operator resume, restart or end a reminder or an unfinished message.

These functions change only the Store. Their caller must notify the nodes.
"""

from contextlib import suppress

from msgspec.structs import replace

from coterie._core.effects.journal import StepRecord
from coterie._core.effects.pages import EFFECT
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import Check, Commit, Entry, Put, Store
from coterie._core.storage.commits import erase, joined
from coterie._core.storage.reading import read_all
from coterie._core.storage.retention import Retention
from coterie.errors import Cancelled, Conflict, Outcome
from coterie.services import ServiceSettings

from .records import (
    REPLY,
    RETRY_WINDOW_S,
    ActorMessage,
    ActorReply,
    Reminder,
    encode,
    is_intent,
    read_message,
    read_reminder,
)
from .spec import ActorSpec


async def resume(store: Store, spec: ActorSpec, entry: Entry, *, restart: bool) -> None:
    """Let the parked reminder or message in `entry` be retried.

    `restart` first deletes a message's journal.
    """
    record = read_reminder(entry.value)
    unchanged = Check(entry.key, entry.version)
    if restart and is_intent(entry):  # A reminder that has had an effect is an unfinished message.
        # From the end, so that an interruption leaves no gap.
        await erase(store, reversed(await _journal_keys(store, spec, record)), (unchanged,))
    await store.commit(Commit((Put(entry.key, encode(replace(record, parked=False))),), (), (unchanged,)))


async def end(runtime: Runtime, spec: ActorSpec, entry: Entry) -> None:
    """Delete the reminder in `entry`, or end the unfinished message, so that it never runs again."""
    store = runtime.ports.store
    record = read_reminder(entry.value)
    commit = Commit((), (entry.key,))
    if not is_intent(entry):
        await store.commit(commit)
        return
    message = read_message(runtime.app._payload_hook.decode(record.body))
    if message.reminder:
        ending = await _skip_reminder(runtime, record, message)
    else:
        ending = await _reply_cancelled(runtime, spec, record, message)
    cleanup = Put(
        spec._keys.cleanup(record.actor_key, record.id),
        encode(Reminder.of_cleanup(record.actor_key, record.id)),
    )
    version = await store.commit(
        joined(commit, ending, Commit((cleanup,), (), (Check(entry.key, entry.version),)))
    )
    with suppress(Conflict):  # A node was quicker.
        await delete_journal(store, spec, record, Check(cleanup.key, version))


async def delete_journal(store: Store, spec: ActorSpec, record: Reminder, cleanup: Check) -> None:
    """Delete the journal of a message that has ended, and then the cleanup reminder for that journal."""
    await erase(store, (*await _journal_keys(store, spec, record), cleanup.key), (cleanup,))


async def _skip_reminder(runtime: Runtime, record: Reminder, message: ActorMessage) -> Commit:
    """Return the commit that deletes the reminder that triggered `message`, or advances it if periodic."""
    entry = await runtime.ports.store.get(message.reminder)
    if entry is None:
        return Commit()
    reminder = read_reminder(entry.value)
    if reminder.turn_id != record.id:
        return Commit()
    unchanged = (Check(entry.key, entry.version),)
    if reminder.every_s is None:
        return Commit((), (entry.key,), unchanged)
    return Commit((Put(entry.key, encode(reminder.following(runtime.ports.clock.time()))),), (), unchanged)


async def _reply_cancelled(
    runtime: Runtime, spec: ActorSpec, record: Reminder, message: ActorMessage
) -> Commit:
    """Return the commit that records an error as the reply, for a caller that sends the message again."""
    error = Cancelled.code, "an operator ended the message; its effects so far remain", "", Outcome.UNKNOWN
    reply = runtime.app._payload_hook.encode(encode(ActorReply(message.digest, b"", error)))
    retention_s = max(runtime.config.of(ServiceSettings).replies_s, 2 * RETRY_WINDOW_S)
    lease = await Retention(runtime.ports.store, retention_s).lease()
    puts = [Put(spec._keys.replies + record.id, reply, lease)]
    caller = message.caller
    if caller is not None:
        copy_lease = lease if caller.lease else 0  # It expires only if the caller's journal does.
        puts.append(Put(caller.prefix + REPLY, encode(StepRecord(EFFECT, reply)), copy_lease))
    return Commit(tuple(puts))


async def _journal_keys(store: Store, spec: ActorSpec, record: Reminder) -> list[str]:
    return [entry.key for entry in await read_all(store, spec._keys.journal(record.id))]
