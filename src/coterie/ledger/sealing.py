"""Seals a ledger: signs a checkpoint of its tree, and publishes it once a quorum of witnesses has cosigned.

Two different signed trees of one size are proof of fraud. The sealer therefore never signs within a
transaction, which may run again, and it stores a checkpoint before any witness sees it. A new leader first
sends the last checkpoint to the witnesses again. After a restore from a backup they know a later checkpoint,
and report that before the sealer has signed a fork.
"""

import asyncio
import logging
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from coterie import Lease
from coterie._core.concurrency.background import Background, wait_at_most
from coterie._core.ports.clock import Clock
from coterie._core.ports.entropy import Entropy
from coterie.errors import Conflict, CorruptData

from .notes import Checkpoint, Signer, Verifier
from .policy import Policy
from .records import HEAD, LedgerStorage, Seal
from .witnesses import WitnessClient

_log = logging.getLogger("coterie.ledger")

_PAUSE_S = 1.0
_ALARM_S = 30.0
"""How often sealing is retried after an alarm. The alarm clears once the right data is restored."""


class Sealer:
    """Signs and publishes the checkpoints of one ledger, while this node is the ledger's leader."""

    def __init__(
        self, storage: LedgerStorage, signer: Signer, policy: Policy, clock: Clock, entropy: Entropy
    ) -> None:
        self._storage = storage
        self._signer = signer
        self._policy = policy
        self._clock = clock
        self._entropy = entropy
        self._origin = signer.verifier.name
        self._signed: Checkpoint | None = None
        """The latest checkpoint that this process has seen stored. It reveals a rollback of the engine."""
        self._responses: dict[Verifier, str | Conflict] = {}
        """Each witness's response to the latest signed checkpoint: its signature, or its refusal."""
        self._has_grown = asyncio.Event()
        self._has_response = asyncio.Event()
        self._wakeups: list[asyncio.Event] = []

    async def lead(self, lease: Lease) -> None:
        background = Background(self._entropy.random, longest_pause_s=10.0)
        self._responses = {}
        self._wakeups = []
        async with AsyncExitStack() as stack:
            witnesses = [each for each in self._policy.witnesses.values() if each.url]
            for client in (WitnessClient(each, self._storage.tree) for each in witnesses):
                stack.push_async_callback(client.aclose)
                due = asyncio.Event()
                self._wakeups.append(due)
                background.run(f"cosigning {self._origin}", partial(self._request_cosignatures, client, due))
            background.run(f"watching the ledger {self._origin}", self._watch)
            stack.push_async_callback(background.stop)
            await self._keep_sealing(lease)

    async def _keep_sealing(self, lease: Lease) -> NoReturn:
        while True:
            self._has_grown.clear()
            try:
                is_behind = await self._seal(lease)
            except CorruptData as error:
                await self._store(lease, alarm=error.message)
                _log.error("stopped sealing new events of %s: %s", self._origin, error)
                await asyncio.sleep(_ALARM_S)
                self._responses = {}
            else:
                await asyncio.sleep(_PAUSE_S)
                if not is_behind:
                    await wait_at_most(self._has_grown, 10 * _ALARM_S)

    async def _seal(self, lease: Lease) -> bool:
        """Publish a checkpoint, and return whether entries remain unsealed.

        Raises `CorruptData` for a fork.
        """
        storage = self._storage
        seal = await storage.seal(self._origin)
        size = (await storage.head()).size
        signed = await self._last_signed(seal, size, lease)
        if signed.size < size and signed == self._signed and self._is_cosigned():
            signed = self._signer.sign(size, await storage.tree.root_after(signed.size, signed.root, size))
        if signed.text != seal.signed:
            await self._store(lease, signed=signed.text, signed_at=self._clock.time())
        if signed != self._signed:
            self._signed = signed
            self._responses = {}
        cosignatures = await self._wait_for_quorum()
        if seal.alarm or not self._is_published(signed, seal.published):
            await self._store(lease, published=signed.text + cosignatures, alarm="")
        return signed.size < size

    async def _last_signed(self, seal: Seal, size: int, lease: Lease) -> Checkpoint:
        """Return the latest signed checkpoint. Raises `CorruptData` unless the stored tree extends it."""
        tree = self._storage.tree
        stored = Checkpoint.parse(seal.signed) if seal.signed else self._signer.sign(0, await tree.root(0))
        if not stored._signers([self._signer.verifier]):
            raise CorruptData("its last checkpoint is signed with another key; a new key needs a new origin")
        known = sorted({stored, self._signed or stored}, key=lambda each: (each.size, each.text))
        for each in known:
            if each.size > size or await tree.root(each.size) != each.root:
                await self._store(lease, signed=each.text)  # So the next leader does not go on either.
                raise tree.tampered(f"it no longer has the {each.size:,} entries that were signed")
        return known[-1]

    def _is_published(self, signed: Checkpoint, published: str) -> bool:
        """Return whether the text `published` holds the checkpoint `signed`, cosigned by enough witnesses.

        The signatures are verified again, because the policy may now require more witnesses.
        """
        with suppress(CorruptData):
            return published.startswith(signed.text) and self._policy.verify(published).size == signed.size
        return False

    def _is_cosigned(self) -> bool:
        return self._policy.is_met(
            [key for key, response in self._responses.items() if isinstance(response, str)]
        )

    async def _wait_for_quorum(self) -> str:
        """Wait until a quorum of witnesses has cosigned, and return their signature lines.

        A witness may lie, so refusals raise `CorruptData` only if they make a quorum impossible.
        """
        self._wake_requesters()
        while not self._is_cosigned():
            refusals = {key: each for key, each in self._responses.items() if isinstance(each, Conflict)}
            willing = [each.key for each in self._policy.witnesses.values() if each.url]
            if not self._policy.is_met([key for key in willing if key not in refusals]):
                reasons = "; ".join(sorted(each.message for each in refusals.values()))
                raise CorruptData(
                    "its witnesses have seen a different history, as after a restore from a backup: "
                    f"{reasons}",
                    hint="see docs/how-to/integrations/ledger.md#after-an-alarm",
                )
            self._has_response.clear()
            await wait_at_most(self._has_response, _ALARM_S)
            if not self._has_response.is_set():  # A witness that refused may accept by now.
                for key in refusals:
                    del self._responses[key]
                self._wake_requesters()
        return "".join(sorted(each for each in self._responses.values() if isinstance(each, str)))

    def _wake_requesters(self) -> None:
        for due in self._wakeups:
            due.set()

    async def _request_cosignatures(self, client: WitnessClient, due: asyncio.Event) -> NoReturn:
        """Send the latest checkpoint to one witness whenever `due` is set, and record the response."""
        key = client.witness.key
        while True:
            await due.wait()
            responses = self._responses
            if self._signed is None or key in responses:
                due.clear()
                continue
            try:
                responses[key] = await client.cosign(self._signed)
            except Conflict as refusal:
                responses[key] = refusal
                _log.warning("a witness rejected the checkpoint of %s: %s", self._origin, refusal.message)
            self._has_response.set()

    async def _watch(self) -> None:
        async with aclosing(self._storage.parts.watch(HEAD)) as changes:
            async for _ in changes:
                self._has_grown.set()

    async def _store(self, lease: Lease, **changes: str | float) -> None:
        seal = replace(await self._storage.seal(self._origin), **changes)
        await self._storage.parts.put(
            LedgerStorage.seal_key(self._origin), msgspec.msgpack.encode(seal), fence=lease
        )
