"""Connects an app to Ethereum, to send transactions, follow contract events and record ledger hashes."""

from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec

from coterie import App, StrongMap, Workflow, step
from coterie._core.kernel.declarations import checked_name
from coterie._core.ranges import DAY_S, Range, in_seconds
from coterie.errors import AlreadyExists, InvalidConfiguration
from coterie.events import Topic

from .. import Checkpoint, Ledger
from ..keys import key_reader
from .logs import ChainLog, ContractFollower
from .rpc import ADDRESS, EthereumRpc
from .sending import ChainCall, Mined, Rejected, Sender


class Anchor(msgspec.Struct, frozen=True):
    """A ledger's checkpoint, and the Ethereum transaction whose data is the SHA-256 of `Checkpoint.body`."""

    checkpoint: str
    mined: Mined


class Ethereum:
    """Connects an app to the chain `chain_id`, through the JSON-RPC server at `url`.

    Args:
        app: The app that declares it.
        name: The name of the chain in this app.
        url: The server's URL. Logs and errors do not show it, since providers put API keys in it.
        chain_id: A node does not start if the server belongs to another chain.
        key_file: For sending: the file with the private key of an account that nothing else uses. To change
            the key, put the new key on a line before the old one, and restart the nodes.
        key_env: The environment variable with that key, instead of a file.
        max_fee_gwei: The most that a transaction offers per unit of gas.
        confirmations: For a chain that does not finalize its blocks: a block counts as final once this many
            blocks follow it.
        poll_s: Seconds between two polls of the server.
    """

    def __init__(
        self,
        app: App,
        name: str,
        *,
        url: str,
        chain_id: int,
        key_file: str | Path = "",
        key_env: str = "",
        max_fee_gwei: float = 200,
        confirmations: int | None = None,
        poll_s: float | timedelta = 6.0,
    ) -> None:
        poll_s = in_seconds(poll_s)
        of = f"of the chain {checked_name('a chain', name)!r}"
        if type(url) is not str:
            raise InvalidConfiguration(f"url {of} must be a string")
        if confirmations is not None:
            Range(0).whole(f"confirmations {of}", confirmations)
        max_fee = int(Range(above=0, most=1e9).number(f"max_fee_gwei {of}", max_fee_gwei) * 1e9)
        self._app = app
        self._name = name
        self._poll_s = Range(above=0, most=DAY_S).number(f"poll_s {of}", poll_s)
        self._rpc = EthereumRpc(name, url, Range(1).whole(f"chain_id {of}", chain_id), confirmations)
        self._sender: Sender | None = None
        if key_file or key_env:
            key = key_reader(self._rpc.name, key_file, key_env)
            self._sender = Sender(app, name, self._rpc, key, max_fee=max_fee, poll_s=poll_s)
        if not app._errors.declares(Rejected.__name__):  # An app may use several chains.
            app.error(Rejected)

        async def connect() -> AsyncIterator[None]:
            if self._sender is not None:
                await self._sender.account()
            async with self._rpc.connected():
                yield

        connect.__qualname__ = name
        app.lifespan(connect)

    @property
    def send(self) -> Workflow[[ChainCall], Mined]:
        """The workflow that sends a transaction exactly once: `await step(chain.send, call)`.

        A run ends when its transaction is final, and raises `Rejected` if the call would fail. Once a run has
        reserved its nonce, it cannot be cancelled. It raises its fee while it waits, and is parked if another
        program has used the nonce.
        """
        return self._require_sender().send

    def events(self, name: str, *, address: str, start: int) -> Topic[ChainLog]:
        """Declare the topic `name`, with each event of the contract at `address` from the block `start` on.

        They are published once, in order, and only when their block is final.
        """
        if type(address) is not str or not ADDRESS.fullmatch(address):
            raise InvalidConfiguration(
                f"{address!r:.60} is not an address",
                hint="an address is 0x followed by 40 hexadecimal digits",
            )
        Range(0).whole(f"start of the topic {name!r}", start)
        topic = Topic(self._app, name, ChainLog, key=lambda each: each.address, partitions=1)
        ContractFollower(self._app, self._rpc, topic, address=address, start=start, poll_s=self._poll_s)
        return topic

    def anchor(self, ledger: Ledger[Any], *, every_s: float | timedelta = 3600.0) -> StrongMap[Anchor]:
        """Record the hash of the ledger's latest checkpoint on the chain, at most every `every_s` seconds.

        The hash is the data of a transaction from the account to itself. Returns the map of anchors, whose
        keys are the ledger's sizes, padded with zeros to 16 digits.
        """
        sender = self._require_sender()
        name = f"{self._name}-anchor-{ledger.name}"
        anchors = self._app.map(name, Anchor)

        async def anchor(text: str, account: str) -> None:
            checkpoint = Checkpoint.parse(text)
            mined = await step(sender.send, ChainCall(account, 0, sha256(checkpoint.body.encode()).digest()))
            await step(anchors.put, f"{checkpoint.size:016}", Anchor(text, mined))

        workflow = self._app.workflow(name=name)(anchor)

        async def start() -> None:
            checkpoint = await ledger.checkpoint()
            if checkpoint is None or not checkpoint.size:
                return
            key = f"{checkpoint.size:016}"
            if not await anchors.get(key):
                with suppress(AlreadyExists):
                    await workflow.options(id=key).start(checkpoint.text, (await sender.account()).address)

        self._app.every(every_s, name=name)(start)
        return anchors

    def _require_sender(self) -> Sender:
        if self._sender is None:
            raise InvalidConfiguration(
                f"{self._rpc.name} has no key to sign transactions with",
                hint="declare it with key_file= or key_env=",
            )
        return self._sender
