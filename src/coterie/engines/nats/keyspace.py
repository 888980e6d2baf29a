"""The newest messages of the store's stream: read linearizably, and written all or none."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
from nats.errors import Error as NatsError

from ...errors import CoterieError, Outcome, Unavailable
from ...ports.background import Background
from ...ports.entropy import Entropy
from ..common.batching import Batcher
from .connection import PAUSE_S, NoAnswer
from .jetstream import WRONG_LAST, ApiError, JetStream, StoredMessage
from .records import Message, SubjectRecord, decode, encode

__all__ = ["Keyspace", "Moment", "TooManySubjects", "View"]

_HISTORY = 16
"""How many messages of a subject are kept: a watch that is a little behind still sees every commit whole."""
_FIRST = "first"
"""A subject that always has a message: an answer without any does not say how new it is."""
_AT_ONCE = 256
"""How many subjects are named in one request, which must fit a message."""
_MAX_ANSWER_BYTES = 32 * 1024 * 1024
_DELETED_S = 60.0
"""How long the stream keeps the message that deletes a key. A watch that is further behind starts over."""
_MAX_DELETED = 65_536
_EXPECTED = "Nats-Expected-Last-Subject-Sequence"
_TTL = "1h"
"""How long the stream keeps what is only written to be noticed."""
_NOTHING = encode(b"")
_log = logging.getLogger("coterie.nats")
_parse = msgspec.json.Decoder().decode


class TooManySubjects(Exception):
    """The server does not tell of more than 1,024 subjects at once."""


class View(NamedTuple):
    """The newest messages of some subjects, as of one moment."""

    records: dict[str, SubjectRecord]
    revision: int
    """The sequence of the stream's last message at that moment."""


class Moment(NamedTuple):
    """A moment in the past of the stream, marked by a message of its own."""

    subject: str
    sequence: int


class Keyspace:
    """The stream `name`. Subjects are given without that name."""

    def __init__(self, jetstream: JetStream, name: str, *, replicas: int, entropy: Entropy) -> None:
        self.name: str = name
        self._jetstream = jetstream
        self._replicas = replicas
        self._own = f"w.{entropy.identifier()}"
        """The subjects that only this client writes begin with it."""
        self._number = 0
        self._lanes: list[str] = []
        """Subjects that are still empty. One write at a time relies on each; see `write`."""
        self._deleted: dict[str, float] = {}
        """Subjects whose last message is a deletion, and when they can be purged."""
        self._background = Background(entropy.random)
        self._marks: Batcher[None, int] = Batcher(self._mark, jetstream.config, max_batch=1, merge_equal=True)

    async def open(self) -> None:
        """Make the stream if need be."""
        settings = {"max_msgs_per_subject": _HISTORY, "allow_atomic": True, "allow_msg_ttl": True}
        await self._jetstream.ensure_stream(self.name, [f"{self.name}.>"], self._replicas, **settings)
        try:
            await self._jetstream.publish(f"{self.name}.{_FIRST}", _NOTHING, "", {_EXPECTED: "0"})
        except ApiError as error:
            if error.code not in WRONG_LAST:
                raise
        self._background.run("the purge of deleted keys on NATS", self._purge_deleted)

    async def close(self) -> None:
        """End reads under way. Idempotent."""
        await self._background.stop()
        await self._marks.close()

    # Reading

    async def read(
        self, subjects: Collection[str], at: Moment | None = None, *, deadline: float = math.inf
    ) -> View:
        """Return the newest messages of subjects or filters, in one view.

        It shows all that was acknowledged to anyone before the call; with `at`, the stream as it was then.
        Raises `TooManySubjects` for more than 1,024.
        """
        # Any replica may answer, and may be behind. What it has applied must reach up to a message that a
        # majority has stored after the call began.
        marked = self._marks.ask(None) if self._replicas > 1 and at is None else None
        time = asyncio.get_running_loop().time
        deadline = min(deadline, time() + self._jetstream.config.operation_timeout_s)
        witness = _FIRST if at is None else at.subject
        while True:
            view = await self._read_any([witness, *subjects], 0 if at is None else at.sequence)
            if view is not None:
                found = view.records.pop(witness, SubjectRecord()).sequence
                if found == at.sequence if at else marked is None or view.revision >= await marked - 1:
                    return view
            self._jetstream.check()
            if time() > deadline:
                raise self._jetstream.unavailable(sent=False)
            await asyncio.sleep(PAUSE_S if view is None else 0)

    async def read_one(self, subject: str) -> SubjectRecord | None:
        """Return the newest message of a subject if one answer can tell it, which is quicker than `read`."""
        if self._replicas > 1:
            return None
        answer = await self._jetstream.read_any(self.name, {"last_by_subj": f"{self.name}.{subject}"})
        if answer is None or not answer.messages:
            return None
        [message] = answer.messages
        return decode(message.sequence, message.data)

    async def find(
        self,
        filter_: str,
        choose: Callable[[Iterable[str]], Sequence[str]] = tuple,
        most: float = math.inf,
    ) -> View:
        """Return the newest messages of the subjects that match a filter, in one view.

        If there are too many for one answer, only those are read that `choose` returns, in its order, until
        there are `most` entries.
        """
        with suppress(TooManySubjects):
            return await self.read([filter_])
        at = await self._moment()
        kept = await self._subjects(filter_, at)
        subjects, records, entries = choose(kept), dict[str, SubjectRecord](), 0
        for start in range(0, len(subjects), _AT_ONCE):
            part = subjects[start : start + _AT_ONCE]
            found = (await self.read(part, at)).records
            # A subject that was written often since then has lost that message: read its newest.
            dropped = [subject for subject in part if subject not in found and kept[subject] >= _HISTORY // 2]
            found |= (await self.read(dropped)).records if dropped else {}
            records |= found
            entries += sum(record.value is not None for record in found.values())
            if entries >= most:
                break
        return View(records, at.sequence)

    async def _read_any(self, subjects: list[str], up_to: int) -> View | None:
        """Read from any member. None if it does not answer, or not with all."""
        request: dict[str, Any] = {
            "multi_last": [f"{self.name}.{subject}" for subject in subjects],
            "max_bytes": _MAX_ANSWER_BYTES,
            "up_to_seq": up_to,
        }
        records: dict[str, SubjectRecord] = {}
        expected = None
        while True:
            answer = await self._jetstream.read_any(self.name, request)
            if answer is not None and answer.headers.get("Status") == "413":
                raise TooManySubjects
            if answer is None or answer.headers.get("Status") != "204":
                return None
            for message in answer.messages:
                records[message.subject[len(self.name) + 1 :]] = decode(message.sequence, message.data)
            revision, left = (
                int(answer.headers[f"Nats-{name}"]) for name in ("UpTo-Sequence", "Num-Pending")
            )
            expected = expected or len(records) + left
            if not left:
                return View(records, revision) if len(records) == expected else None
            request |= {"up_to_seq": revision, "seq": answer.messages[-1].sequence + 1}

    async def _subjects(self, filter_: str, at: Moment) -> dict[str, int]:
        """Return the subjects that match a filter, all that there were `at` a moment and perhaps newer ones.

        The values are how many messages of each are kept.
        """
        found: dict[str, int] = {}
        while True:
            request = {"subjects_filter": f"{self.name}.{filter_}", "offset": len(found)}
            info = await self._jetstream.api(f"STREAM.INFO.{self.name}", request)
            if int(info["state"]["last_seq"]) < at.sequence:  # A leader that was replaced.
                await asyncio.sleep(PAUSE_S)
                continue
            page = info["state"].get("subjects") or {}
            found |= {subject[len(self.name) + 1 :]: count for subject, count in page.items()}
            if not page or len(found) >= int(info.get("total", 0)):
                return found

    async def _moment(self) -> Moment:
        """Return the present moment."""
        subject = f"{self._own}.{self._next()}"
        return Moment(subject, await self._put(subject))

    async def mark(self) -> int:
        """Write a message that means nothing, and return its sequence: so the stream accepts writes."""
        return await self._marks.ask(None)

    async def _mark(self, _: list[None], deadline: float) -> list[int]:
        return [await self._put(f"{self._own}.mark", deadline=deadline)]

    async def _put(self, subject: str, id_: str = "", deadline: float | None = None) -> int:
        """Store an empty message for an hour."""
        headers = {"Nats-TTL": _TTL}
        return await self._jetstream.publish(
            f"{self.name}.{subject}", _NOTHING, id_, headers, deadline=deadline
        )

    # Writing

    async def write(
        self, messages: Sequence[Message], checks: Mapping[str, int], deadline: float
    ) -> int | None:
        """Store all messages at once, and return the sequence of the last.

        Returns None, and stores nothing, unless the last message of each subject in `checks` has the sequence
        that is named there, 0 for none; also if another write that concerns such a subject is under way.

        A write whose answer was lost may be stored much later, by a member that was stopped. A write that no
        check of its own protects from that relies on a lane: a subject that is empty until an answer is lost.
        """
        while True:
            lane = self._lanes.pop() if self._lanes else f"{self._own}.{self._next()}"
            id_ = f"{self._own}.{self._next()}"
            # On several members a key may be made and deleted again before a late write expects none.
            open_ = {None, 0} if self._replicas > 1 else {None}
            needs_lane = any(checks.get(message.subject) in open_ for message in messages)
            answer = await self._send(messages, {**checks, lane: 0} if needs_lane else checks, id_, deadline)
            if answer is NoAnswer.TIMEOUT:
                stored = await self._settle(id_, messages[-1].subject, lane, deadline)
                if stored is not None:
                    return stored
                continue
            self._lanes.append(lane)
            if isinstance(answer, bytes):
                reply = _parse(answer)
                error = reply.get("error")
                if not error:
                    self._jetstream.member_worked()
                    self._purge_later(message.subject for message in messages if not message.data[0])
                    return int(reply["seq"])
                if error.get("err_code") in WRONG_LAST:
                    return await self._stored(id_, messages[-1].subject) if self._replicas > 1 else None
                self._jetstream.raise_if_final(error, sent=False)
            await asyncio.sleep(PAUSE_S)

    def _next(self) -> int:
        self._number += 1
        return self._number

    async def _send(
        self, messages: Sequence[Message], checks: Mapping[str, int], id_: str, deadline: float
    ) -> bytes | NoAnswer:
        """Send messages once, as a batch if they are several. Each can carry one check."""
        written = {message.subject for message in messages}
        others = [(subject, sequence) for subject, sequence in checks.items() if subject not in written]
        parts: list[tuple[Message, dict[str, str]]] = []
        for message in messages:
            headers = {}
            if message.subject in checks:
                headers = {_EXPECTED: str(checks[message.subject])}
            elif others:
                headers = self._check(*others.pop())
            parts.append((message, headers))
        carrier = Message(f"{self._own}.check", _NOTHING)
        parts[:0] = [(carrier, {**self._check(*other), "Nats-TTL": _TTL}) for other in others]
        parts[-1][1]["Nats-Msg-Id"] = id_
        if len(parts) > 1:
            for number, (_, headers) in enumerate(parts, 1):
                headers |= {"Nats-Batch-Id": id_, "Nats-Batch-Sequence": str(number)}
            parts[-1][1]["Nats-Batch-Commit"] = "1"
            await self._jetstream.connected(deadline, sent=False)
            try:
                for message, headers in parts[:-1]:
                    subject = f"{self.name}.{message.subject}"
                    await self._jetstream.client.publish(subject, message.data, "", headers)
            except (NatsError, OSError):
                return NoAnswer.NO_RESPONDERS  # Without its end the batch is nothing.
        message, headers = parts[-1]
        subject = f"{self.name}.{message.subject}"
        return await self._jetstream.attempt(subject, message.data, headers, deadline, sent=False)

    def _check(self, subject: str, sequence: int) -> dict[str, str]:
        return {_EXPECTED: str(sequence), f"{_EXPECTED}-Subject": f"{self.name}.{subject}"}

    async def _settle(self, id_: str, subject: str, lane: str, deadline: float) -> int | None:
        """Return the sequence of the message `id_` whose answer was lost. None if it can never be stored.

        A message with the same id takes its place, in the lane, unless the server has stored it. A new leader
        may not know the ids of the last batches, so the messages of the subject are looked at as well.
        """
        try:
            sequence = await self._put(lane, id_, deadline)
            found = await self._jetstream.read(self.name, {"seq": sequence})
            if found is None or found.subject != f"{self.name}.{lane}":
                return sequence
            return await self._find(id_, subject, sequence)
        except (ApiError, Unavailable) as error:
            what = f"{self._jetstream.server_name} does not say whether it has stored this: {error}"
            raise Unavailable(what, outcome=Outcome.UNKNOWN) from error

    async def _stored(self, id_: str, subject: str) -> int | None:
        """Return the sequence of the message `id_` if it is stored although its write was refused.

        After a partition the servers may deliver a message twice. The second one is refused, and that answer
        may come first.
        """
        try:
            await self.mark()  # What was accepted before has been stored then.
            found = await self._jetstream.read(self.name, {"last_by_subj": f"{self.name}.{subject}"})
        except (ApiError, Unavailable) as error:
            what = f"{self._jetstream.server_name} does not say whether it has stored this: {error}"
            raise Unavailable(what, outcome=Outcome.UNKNOWN) from error
        return found.sequence if found is not None and _has_id(found, id_) else None

    async def _find(self, id_: str, subject: str, before: int) -> int | None:
        """Return the sequence of the message `id_` of a subject, None if it is not there."""
        sequence = 0
        for _ in range(_HISTORY):
            request = {"next_by_subj": f"{self.name}.{subject}", "seq": sequence + 1}
            found = await self._jetstream.read(self.name, request)
            if found is None or found.sequence > before:
                return None
            if _has_id(found, id_):
                return found.sequence
            sequence = found.sequence
        raise Unavailable("so much was written since that it is gone")

    # Deleted keys

    def _purge_later(self, subjects: Iterable[str]) -> None:
        """Purge deleted keys when every watch has seen that they are gone."""
        due_s = asyncio.get_running_loop().time() + _DELETED_S
        for subject in subjects:
            if len(self._deleted) < _MAX_DELETED:
                self._deleted[subject] = due_s

    async def _purge_deleted(self) -> None:
        while True:
            await asyncio.sleep(_DELETED_S / 10)
            now = asyncio.get_running_loop().time()
            due = [subject for subject, due_s in self._deleted.items() if due_s <= now]
            for start in range(0, len(due), _AT_ONCE):
                part = due[start : start + _AT_ONCE]
                try:
                    await self._purge((await self.read(part)).records)
                except (ApiError, CoterieError) as error:
                    _log.debug("deleted keys cannot be purged: %s", error)
                    break
                for subject in part:
                    self._deleted.pop(subject, None)

    async def _purge(self, records: Mapping[str, SubjectRecord]) -> None:
        for subject, record in records.items():
            if record.value is None:
                # What was written since is spared.
                request = {"filter": f"{self.name}.{subject}", "seq": record.sequence + 1}
                await self._jetstream.api(f"STREAM.PURGE.{self.name}", request)


def _has_id(message: StoredMessage, id_: str) -> bool:
    return f"Nats-Msg-Id: {id_}\r\n".encode() in message.headers
