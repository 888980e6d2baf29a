"""The operations of a ledger, which proves to other parties that a topic's events were not rewritten."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec

from coterie import Transaction
from coterie._core.concurrency.background import backoff_s
from coterie._core.maps.transactions import Transactional
from coterie._core.ports.context import current
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.log import Record as LogRecord
from coterie._core.ranges import DAY_S, Range, in_seconds
from coterie.errors import CorruptData, InvalidArgument, InvalidConfiguration, NotFound, Outcome, Unavailable
from coterie.events import Topic

from .keys import KeyReader
from .merkle import WIDTH, Tile, inclusion, leaf_of
from .notes import Checkpoint, Signer, checked_origin
from .policy import Policy
from .receipts import ERASURE, SALT_BYTES, Proof, Receipt, entry_of
from .records import Erasure, LedgerRecord, LedgerStorage, id_key, read_erasure
from .sequencing import Sequencer

_MAX_REASON_CHARACTERS = 1000


class LedgerEntry[E](msgspec.Struct, frozen=True):
    """An event in a ledger. If the event was erased, `id` is empty and `value` is None."""

    position: int
    id: str
    value: E | None


class LedgerStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The size of a ledger, and how much of it is sealed, which means covered by a published checkpoint."""

    name: str
    origin: str
    size: int
    """The number of entries, including the entries that record erasures."""
    sealed: int
    """The number of entries that the latest published checkpoint covers."""
    waits_since: float | None
    """The signing time of the checkpoint that is waiting for witnesses, if any, in seconds since 1970."""
    alarm: str
    """The reason why sealing has stopped, or an empty string."""
    checkpoint: str


class BaseLedger[E]:
    """The implementation of `Ledger`, without the constructor.

    The constructor is separate because it imports `LedgerBlock`, which imports this module.
    """

    def __init__(
        self,
        topic: Topic[E],
        origin: str,
        key: KeyReader,
        policy: str | Path,
        id_of: Callable[[E], str] | None,
    ) -> None:
        self.name: str = topic.name
        """The name of the ledger's topic."""
        self.origin: str = checked_origin(origin)
        """The name of the ledger in its checkpoints."""
        self._storage: LedgerStorage = LedgerStorage(topic.name, topic._payload_hook)
        self._sequencer: Sequencer = Sequencer(topic, self._storage, id_of)
        self._topic = topic
        self._key = key
        self._policy = policy

    def __repr__(self) -> str:
        return f"<ledger {self.name}>"

    async def prove(self, id: str | int, *, wait_s: float | timedelta = 30.0) -> Receipt:  # noqa: A002
        """Return the receipt for the first event with an id, or for the event at a position.

        Args:
            id: The event's id, or its position as an integer.
            wait_s: The most seconds to wait for a checkpoint that covers the event.

        Raises:
            NotFound: The event does not exist, or was erased.
            Unavailable: The event was not sealed in time.
            CorruptData: The ledger has raised an alarm.
        """
        wait_s = in_seconds(wait_s)
        if type(id) not in {str, int} or id == "" or (isinstance(id, int) and not 0 <= id < 10**16):
            raise InvalidArgument(f"prove requires the id of an event or its position, got {id!r:.60}")
        id = self._checked_id(id)  # noqa: A001
        position, checkpoint = await self._wait_sealed(id, Range(0, DAY_S).number("wait_s", wait_s))
        record = await self._storage.record_at(position)
        if record is None or record.id is None:
            raise NotFound(f"entry {position} of {self!r} was erased, or records an erasure")
        hashes = await self._storage.tree.hashes(inclusion(position, checkpoint.size))
        proof = Proof(record.extra, position, hashes, checkpoint.text)
        is_sealed = proof.leads_to(checkpoint, entry_of(record.extra, record.data))
        if not is_sealed or id not in {position, record.id}:
            raise self._storage.tree.tampered(f"{_named(record)} differs from what was sealed")
        return Receipt(record.data, str(proof))

    async def checkpoint(self) -> Checkpoint | None:
        """Return the latest checkpoint that the witnesses have cosigned, or None if there is none yet."""
        published = (await self._storage.seal(self.origin)).published
        return Checkpoint.parse(published) if published else None

    async def status(self) -> LedgerStatus:
        """Return the ledger's size, how much of it is sealed, and whether it has raised an alarm."""
        seal = await self._storage.seal(self.origin)
        return LedgerStatus(
            name=self.name,
            origin=self.origin,
            size=(await self._storage.head()).size,
            sealed=Checkpoint.parse(seal.published).size if seal.published else 0,
            waits_since=None if seal.published.startswith(seal.signed) else seal.signed_at,
            alarm=seal.alarm,
            checkpoint=seal.published,
        )

    async def entries(self, start: int = 0) -> AsyncIterator[LedgerEntry[E]]:
        """Yield the events from position `start` onwards, including events that are not sealed yet.

        This does not check any hashes. Raises `InvalidArgument` at an event that does not match the topic's
        type.
        """
        Range(0, 10**16).whole("start", start)
        async for position, record in self._storage.records(start, (await self._storage.head()).size):
            if record is None:
                yield LedgerEntry(position, "", None)
            elif record.id is not None:
                value = await self._topic._decoded(LogRecord(record.data), is_plain=True)
                yield LedgerEntry(position, record.id, value)

    async def erase(self, id: str | int, *, reason: str) -> None:  # noqa: A002
        """Delete the data of all events with an id, or of the event at a position. The tree stays valid.

        Each erasure appends an entry with the event's position and the `reason`; that entry cannot be erased.
        The topic still holds the event until its retention expires. Raises `NotFound` if the event has not
        reached the ledger yet.
        """
        if (
            type(reason) is not str
            or not 0 < len(reason) <= _MAX_REASON_CHARACTERS
            or not reason.isprintable()
        ):
            raise InvalidArgument(
                f"the reason for an erasure must be one line of up to {_MAX_REASON_CHARACTERS:,} characters"
            )
        id = self._checked_id(id)  # noqa: A001
        positions = []
        if isinstance(id, str):
            positions = [each.value async for each in self._storage.ids.scan(id_key(id))]
        elif type(id) is int and 0 <= id < (await self._storage.head()).size:
            positions = [id]
        if not positions:
            raise NotFound(
                f"{self!r} has no event {id!r:.60}", hint="if it was just published, await `prove`"
            )
        for position in positions:
            await _erase(self.name, position, id if isinstance(id, str) else None, reason)

    async def verify(self, *kept: Checkpoint | str) -> int:
        """Read the whole ledger, recompute its tree, and return the number of entries that were checked.

        Raises `CorruptData`, which names the first entry that was changed or removed. Anyone who has the
        private key can compute and sign a new tree. Only witnesses can reveal that, or checkpoints that were
        stored elsewhere and are passed as `kept`.
        """
        storage = self._storage
        policy = self._read_policy()
        seal = await storage.seal(self.origin)
        checkpoints = [Checkpoint.parse(each) if isinstance(each, str) else each for each in kept]
        checkpoints += [Checkpoint.parse(each) for each in (seal.published, seal.signed) if each]
        for each in checkpoints:
            if each.origin != self.origin or not each._signers([policy.log]):
                raise CorruptData(f"a checkpoint of {each.origin!r:.80} is not signed by {policy.log}")
        size = (await storage.head()).size
        gone: set[int] = set()
        roots = [(each.size, each.root) for each in checkpoints]
        await storage.tree.verify(0, self._leaves(0, size, gone), roots)
        if gone:  # The missing records may have been erased while the verification was running.
            earlier = set(gone)
            await storage.tree.verify(size, self._leaves(size, (await storage.head()).size, gone), ())
            gone &= earlier
        if gone:
            raise storage.tree.tampered(f"the record of entry {min(gone)} is missing, but was not erased")
        if seal.alarm:
            raise CorruptData(
                f"all {size:,} entries of {self!r} are intact, but it is not sealed: {seal.alarm}"
            )
        return size

    async def _tile(self, level: int | None, number: int, width: int) -> bytes | None:
        """Return the first `width` hashes of a tile, or its entries if `level` is None.

        Returns None if no checkpoint covers them yet.
        """
        checkpoint = await self.checkpoint()
        tile = Tile(level or 0, number)
        if checkpoint is None or tile.width_in(checkpoint.size) < width:
            return None
        if level is None:
            return b"".join(
                len(each).to_bytes(2) + each for each in await self._storage.entries(number, width)
            )
        return await self._storage.tree.tile(tile, (number * WIDTH + width) * WIDTH**level)

    def _signer(self) -> Signer:
        """Return the ledger's private key. Raises `InvalidConfiguration` if the key is missing or invalid."""
        line = self._key()[0]
        try:
            signer = Signer.parse(line)
        except InvalidConfiguration as error:
            raise InvalidConfiguration(f"the key of {self!r}: {error.message}", hint=error.hint) from None
        if signer.verifier.name != self.origin:
            raise InvalidConfiguration(
                f"the key of {self!r} is for {signer.verifier.name}, not {self.origin}"
            )
        return signer

    def _read_policy(self) -> Policy:
        """Read the ledger's policy. Without a policy file, the policy has only the ledger's own key."""
        if not self._policy:
            return Policy(f"log {self._signer().verifier}\nquorum none")
        try:
            return Policy(Path(self._policy).read_text("utf-8-sig"))
        except (OSError, UnicodeError) as error:
            problem = getattr(error, "strerror", "it is not UTF-8")
            raise InvalidConfiguration(
                f"the policy of {self!r} cannot be read from {str(self._policy)!r:.200}: {problem}",
                hint="set policy= to a readable UTF-8 file",
            ) from None

    def _checked_id(self, id_: str | int) -> str | int:
        if isinstance(id_, str) and id_.encode(errors="replace").decode() != id_:
            raise InvalidArgument(f"the id {id_!a:.60} is not valid Unicode")
        return id_

    async def _wait_sealed(self, id_: str | int, wait_s: float) -> tuple[int, Checkpoint]:
        loop = asyncio.get_running_loop()
        storage = self._storage
        polls = 0
        until = loop.time() + wait_s
        while True:
            position = id_ if isinstance(id_, int) else await storage.ids.get(id_key(id_))
            seal = await storage.seal(self.origin)
            checkpoint = Checkpoint.parse(seal.published) if seal.published else None
            if position is not None and checkpoint is not None and position < checkpoint.size:
                return position, checkpoint
            if seal.alarm:
                raise CorruptData(f"{self!r} is no longer sealed: {seal.alarm}")
            if loop.time() >= until:
                break
            await asyncio.sleep(min(until - loop.time(), backoff_s(polls, first_s=0.05, longest_s=0.5)))
            polls += 1
        if position is None or position >= (await storage.head()).size:
            raise NotFound(
                f"{self!r} has no event {id_!r:.60} after {wait_s:g} s",
                hint="publish it with id=, or declare the ledger with id=; if you have, "
                "`coterie doctor` says whether no node is running, or an earlier event blocks the ledger",
            )
        raise Unavailable(
            f"entry {position} of {self!r} was not sealed within {wait_s:g} s",
            hint="no node is running, or too few witnesses respond: see `coterie doctor`",
            outcome=Outcome.NOT_APPLIED,
        )

    async def _leaves(self, start: int, end: int, gone: set[int]) -> AsyncIterator[bytes]:
        """Yield the leaf hash of each entry, after checking that the entry matches its record.

        `gone` collects the positions of missing records for which no erasure has been found.
        """
        storage = self._storage
        entries: list[bytes] = []
        checked: list[LedgerRecord] = []
        async for position, record in storage.records(start, end):
            number, at = divmod(position, WIDTH)
            if at == 0 or not entries:
                entries = await storage.entries(number, Tile(0, number).width_in(end))
                await asyncio.sleep(0)  # Reads from an embedded engine never yield to other tasks.
            if record is None:
                gone.add(position)
            elif entry_of(record.extra, record.data) != entries[at]:
                raise storage.tree.tampered(f"{_named(record)} was changed")
            elif record.id is None:
                gone.discard(self._erased_by(record))
            else:
                checked.append(record)
            if at == WIDTH - 1 or position == end - 1:
                await storage.verify_ids(checked)
                checked.clear()
            yield leaf_of(entries[at])

    def _erased_by(self, record: LedgerRecord) -> int:
        with suppress(msgspec.DecodeError, UnicodeError):
            if record.extra[SALT_BYTES:] == ERASURE:
                return read_erasure(record.data).position
        raise self._storage.tree.tampered(f"entry {record.position} is neither an event nor an erasure")


class Ledgers(dict[str, BaseLedger[Any]]):
    """The ledgers of an app by name, for the modules that cannot import `Ledger`."""


@Transactional
async def _erase(txn: Transaction, ledger: str, position: int, id_: str | None, reason: str) -> None:
    bindings = current().bindings
    storage: LedgerStorage = bindings[LedgerStorage, ledger]
    head = await storage.head(txn)
    if await storage.remove(txn, position, id_):
        extra = bindings[Entropy].secret(SALT_BYTES) + ERASURE
        await storage.append(
            txn, head, [LedgerRecord(head.size, extra, msgspec.json.encode(Erasure(position, reason)))]
        )


def _named(record: LedgerRecord) -> str:
    if record.id:
        return f"entry {record.position}, the event {record.id!r},"
    return f"entry {record.position}"
