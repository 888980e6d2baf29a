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

from ...errors import CoterieError, Outcome, Unavailable
from ...kernel import Execution, Runtime, Step
from ...ports.context import current, load_session, save_session
from ...ports.store import Commit
from ..crdt import Delta, Dot, Entries
from ..strong.fencing import commit_fenced
from .access import Access
from .contacts import Contacts
from .local import State
from .log import Mutator
from .receipts import new_receipt, time_of, with_receipt
from .spec import MapSpec
from .storage import Storage

__all__ = ["Once"]

_log = logging.getLogger("coterie.replication")

RESTART_S = 15.0
"""How long after an interrupted update its next attempt waits for the replicas that do not answer."""


class Once:
    """A node has this in its `bindings`, by this type."""

    def __init__(self, runtime: Runtime, contacts: Contacts, storage: Storage) -> None:
        self._ports, self._contacts, self._storage = runtime.ports, contacts, storage
        self._writing: set[bytes] = set()
        contacts.messenger.serve("receipt", bytes, self._has)

    async def write(
        self, access: Access, mapping: MapSpec[Any], key: str, mutate: Mutator, quorum: int
    ) -> State:
        """Like `access.write`. If an earlier attempt has made the change, return the current state."""
        call = current()
        execution: Execution = call.execution
        # The name of a step is not encrypted.
        begun = await execution.step(f"update {mapping.name if mapping.encrypt else key}")
        done = await begun.sequel()
        if done.result is not None:
            call.acted = True
            load_session(done.result.decode())
            return await access.read(mapping, key, 1)
        if begun.result is not None and (nodes := await self._find(mapping, key, begun.result)):
            call.acted = True
            await access.confirm(nodes, mapping.log_name(key), key, quorum)
            state = await access.read(mapping, key, 1)
        else:
            receipt = begun.result or new_receipt(access.now(), self._ports.entropy)

            def stamped(entries: Entries, dot: Dot) -> tuple[Delta | None, Entries]:
                delta, entries = mutate(entries, dot)
                return delta and with_receipt(delta, receipt), entries

            self._writing.add(receipt)
            try:
                await self._record(begun, receipt, Outcome.NOT_APPLIED)
                state = await access.write(mapping, key, stamped, quorum)
            finally:
                self._writing.discard(receipt)
        await self._record(done, save_session().encode(), Outcome.UNKNOWN)
        return state

    async def _record(self, step: Step, result: bytes, outcome: Outcome) -> None:
        """Commit the record of a step, if it has none. A failure has `outcome`."""
        try:
            if step.result is None:
                await commit_fenced(self._ports.store, await step.add_to(Commit(), result), step.owner)
        except CoterieError as error:
            error.outcome = outcome
            raise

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
