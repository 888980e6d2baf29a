"""`Once`: makes a write a step of its execution, so that code which runs again does not repeat it.

No commit spans the engine and a replica. So the step first records a random *receipt* in the engine, then
stores the change together with that receipt, and then records that it is done. If the code runs again and
finds only the first record, it asks the replicas for the receipt.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from typing import Any

from ...errors import CoterieError, Unavailable
from ...kernel import Runtime
from ...kernel.executions import Ask, Execution, Intent, RecordKind, diverged, recording
from ...ports.context import current
from ...ports.store import Commit
from ..crdt import Delta, Dot, Entries
from .access import Access
from .contacts import Contacts
from .log import Mutator
from .receipts import new_receipt, time_of, with_receipt
from .spec import MapSpec
from .storage import Storage

__all__ = ["Once"]

_log = logging.getLogger("coterie.replication")

RESTART_S = 15.0
"""How long after an interrupted update its next attempt waits for the replicas that do not answer."""


class _Receipt(Intent):
    """An intent whose key is a receipt."""

    def __init__(self, execution: Execution, ask: Ask, receipt: bytes) -> None:
        super().__init__(execution, ask, is_effect=True)
        self._receipt = receipt

    def new_key(self) -> str:
        return self._receipt.hex()


class Once:
    """A node has this in its `bindings`, by this type."""

    def __init__(self, runtime: Runtime, contacts: Contacts, storage: Storage) -> None:
        self._ports, self._contacts, self._storage = runtime.ports, contacts, storage
        self._writing: set[bytes] = set()
        contacts.messenger.serve("receipt", bytes, self._has)

    async def write(
        self, access: Access, mapping: MapSpec[Any], key: str, mutate: Mutator, quorum: int, *, digest: bytes
    ) -> Entries:
        """Like `access.write`, for the running execution, which knows the change by `digest`."""
        execution = recording()
        assert execution is not None  # noqa: S101 - the map has looked
        ask = Ask(f"update {mapping.name if mapping.encrypt else key}", digest, mapping.encrypt)
        async with _Receipt(execution, ask, new_receipt(access.now(), self._ports.entropy)) as intent:
            if intent.record is not None and intent.record.kind is RecordKind.EFFECT:
                return Entries.decode(intent.answer)
            if intent.record is not None:  # The program's function has raised, and now does so again.
                mutate(Entries.decode(intent.answer), (1, 1))
                raise diverged(
                    f"the function of {ask.name!r} has failed in an earlier attempt, and does not now"
                )
            if intent.resent and (nodes := await self._find(mapping, key, bytes.fromhex(intent.key))):
                await access.confirm(nodes, mapping.log_name(key), key, quorum)
                entries, _ = await access.read(mapping, key, 1)
            else:
                entries = await self._write(access, mapping, key, mutate, quorum, intent=intent)
            await intent.commit(Commit(), self._ports.store.commit, entries.encode())
            return entries

    async def _write(
        self, access: Access, mapping: MapSpec[Any], key: str, mutate: Mutator, quorum: int, *, intent: Intent
    ) -> Entries:
        receipt, given = bytes.fromhex(intent.key), Entries()

        def stamped(entries: Entries, dot: Dot) -> tuple[Delta | None, Entries]:
            nonlocal given
            given = entries
            delta, entries = mutate(entries, dot)
            return delta and with_receipt(delta, receipt), entries

        self._writing.add(receipt)
        try:
            entries, _ = await access.write(mapping, key, stamped, quorum)
        except Exception as error:
            if not isinstance(error, CoterieError):
                await intent.saw(given.encode())
            raise
        finally:
            self._writing.discard(receipt)
        return entries

    async def _find(self, mapping: MapSpec[Any], key: str, receipt: bytes) -> list[str]:
        """Return the nodes that have stored a receipt. Warn if there are none, but some cannot tell."""
        roster, messenger = self._contacts.roster, self._contacts.messenger

        async def ask(name: str) -> str:
            with suppress(Unavailable):
                if name == roster.me:
                    return await self._has(receipt)
                if not self._contacts.is_down(roster.records[name]):
                    return await messenger.ask(roster.records[name], "receipt", receipt, str)
            return "maybe"

        # A node that was killed is often back within seconds.
        now = asyncio.get_running_loop().time
        age_s = max(0, messenger.clock.now() - time_of(receipt))
        until = now() + min(RESTART_S - age_s, ((current().deadline or math.inf) - now()) / 2)
        while True:
            names = roster.sharers(mapping.log_name(key))
            answers = dict(zip(names, await asyncio.gather(*map(ask, names)), strict=True))
            found = [name for name in names if answers[name] == "yes"]
            unsure = [name for name in names if answers[name] != "no"]
            if found or not unsure or now() >= until:
                break
            await asyncio.sleep(0.25)
        if unsure and not found:
            messenger.counters.possible_duplicates += 1
            _log.warning(
                "an update of %s may count twice: it was interrupted, and %s cannot say if it was stored",
                mapping.name if mapping.encrypt else repr(key), ", ".join(unsure),
            )  # fmt: skip
        return found

    async def _has(self, receipt: bytes) -> str:
        storage, writing = self._storage, receipt in self._writing
        await storage.flush()  # A cancelled write may still be on its way to the disk.
        if receipt in storage.receipts:
            return "yes"
        return "maybe" if writing or storage.receipts.may_have_dropped(receipt) else "no"
