"""The workflow that sends an Ethereum transaction exactly once.

A chain accepts one transaction for each nonce of an account. A run therefore reserves its nonce in the
engine, records each signed transaction before broadcasting it, and never signs with another nonce. Reading
the nonce from the chain would not be enough: two equal payments would get the same nonce and hash, and both
would report success for one transfer.
"""

import asyncio
import logging
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple, cast

import msgspec
from msgspec.structs import replace
lazy from eth_account.signers.local import LocalAccount
lazy from eth_utils.address import is_checksum_address, is_checksum_formatted_address, to_checksum_address

from coterie import App, Durability, StrongMap, Transaction, Workflow, step
from coterie._core.concurrency.threads import run_in_own_thread
from coterie._core.effects.execution import Execution
from coterie._core.effects.stalls import Blockage, blockage
from coterie._core.maps.kinds import declare_map
from coterie._core.ports.context import current
from coterie._core.tasks.steps import step_here
from coterie.errors import Conflict, InvalidArgument, InvalidConfiguration, NotFound, Outcome, Unavailable

from ..keys import KeyReader
from .rpc import ADDRESS, ChainBlock, EthereumRpc, Quantity, RpcRefused

_log = logging.getLogger("coterie.ethereum")

_POLLS_PER_FEE = 10
"""After this many polls without a receipt, a transaction is replaced by one with a higher fee."""
_TRANSFER_GAS = 21_000
_FAILS = re.compile(
    r"revert|insufficient funds|gas required exceeds|out of ?(gas|funds)|invalid opcode|evm error",
    re.IGNORECASE,
)
"""Matches the error messages of servers for a call that cannot succeed. There is no standard error code."""


class Rejected(Exception):
    """The call would fail, so nothing was sent."""


class ChainCall(msgspec.Struct, frozen=True):
    """A payment, or the call of a contract. `wei` is kept as text, so that it can be of any size."""

    to: str
    wei: int | str = 0
    data: bytes = b""

    def __post_init__(self) -> None:
        if type(self.to) is not str or not ADDRESS.fullmatch(self.to):
            raise InvalidArgument(
                f"{self.to!r:.60} is not an address",
                hint="an address is 0x followed by 40 hexadecimal digits",
            )
        if not re.fullmatch(r"[0-9]{1,77}", str(self.wei)):
            raise InvalidArgument(f"wei must be a non-negative integer, got {self.wei!r:.90}")
        if not isinstance(self.data, bytes):
            raise InvalidArgument(f"data must be bytes, got {self.data!r:.60}", hint="use bytes.fromhex")
        msgspec.structs.force_setattr(self, "wei", str(self.wei))  # Stored numbers have 64 bits.


class Mined(msgspec.Struct, frozen=True):
    """A transaction in a final block. One that has not `succeeded` was reverted, and only cost its fee."""

    hash: str
    block: int
    succeeded: bool


class _Order(msgspec.Struct, frozen=True):
    call: ChainCall
    account: str
    nonce: int
    gas: int


class _Signed(msgspec.Struct, frozen=True):
    """A signed transaction. `fee` and `tip` are the maximum total and priority fees, in wei per gas."""

    hash: str
    raw: str
    fee: int
    tip: int


class _Receipt(msgspec.Struct, frozen=True, rename="camel"):
    block_number: Quantity
    block_hash: str
    status: Quantity


_MAYBE_RECEIPT = cast("type[_Receipt | None]", _Receipt | None)


class _Status(NamedTuple):
    """The status of a sent transaction, according to one poll of the chain."""

    mined: Mined | None = None
    is_in_a_block: bool = False
    """Whether a block that is not final yet has used the nonce."""
    is_taken: bool = False
    """Whether another transaction has used the same nonce in a final block."""
    needs_signing: bool = False


class _Rival:
    """Follows a transaction of somebody else that has used our nonce, until it is final.

    An ordinary server keeps the state of only its last 128 blocks, and a final block may be older. So this
    remembers a block by which the nonce was used, and waits for that block to become final.
    """

    def __init__(self, rpc: EthereumRpc) -> None:
        self._rpc = rpc
        self._seen_in: ChainBlock | None = None

    def forget(self) -> None:
        self._seen_in = None

    async def is_final(self, final_height: int) -> bool:
        """Return whether the rival is in a final block. Call it only while the nonce is used."""
        block = self._seen_in or await self._rpc.block("latest")
        self._seen_in = block
        if block.height > final_height:
            return False
        self.forget()
        return (await self._rpc.block(block.height)).hash == block.hash


class Sender:
    """Declares the workflows that send transactions and fill nonce gaps. `max_fee` is in wei per gas."""

    def __init__(
        self, app: App, name: str, rpc: EthereumRpc, key: KeyReader, *, max_fee: int, poll_s: float
    ) -> None:
        self._rpc = rpc
        self._key = key
        self._max_fee = max_fee
        self._poll_s = poll_s
        self._next_nonces: StrongMap[int] = declare_map(
            app, StrongMap(f"{name}.nonces", int, durability=Durability.POWER_LOSS)
        )
        self._holders: StrongMap[str] = declare_map(app, StrongMap(f"{name}.holders", str))
        """The run that has reserved each pending nonce, by `<account>/<nonce>`."""

        @app.transactional
        async def reserve(txn: Transaction, order: _Order, run: str) -> _Order:
            nonce = max(order.nonce, await txn.get(self._next_nonces, order.account, 0))
            txn.put(self._next_nonces, order.account, nonce + 1)
            txn.put(self._holders, f"{order.account}/{nonce}", run)
            return replace(order, nonce=nonce)

        async def send(call: ChainCall) -> Mined:
            order, run = await step(self._estimate, call, interruptible=True)
            order = await step(reserve, order, run, pivot=True)
            mined = await self._deliver(order, is_filler=False)
            assert mined is not None  # noqa: S101 - only a filler returns None
            return mined

        async def fill(account: str, nonce: int) -> None:
            await self._deliver(_Order(ChainCall(account), account, nonce, _TRANSFER_GAS), is_filler=True)

        self.send: Workflow[[ChainCall], Mined] = app.workflow(name=f"{name}-send")(send)
        self._fill = app.workflow(name=f"{name}-fill")(fill)

    async def account(self, address: str = "") -> LocalAccount:
        """Return the account with `address` among the configured keys. The default is the first key."""
        accounts = await run_in_own_thread(_accounts, self._key())  # The library takes a second to load.
        found = [each for each in accounts if address in {"", each.address}]
        if found:
            return found[0]
        raise InvalidConfiguration(
            f"{self._rpc.name} no longer has the key of {address}",
            hint="add the key as a line of key_file or key_env, and restart the nodes",
        )

    async def _deliver(self, order: _Order, *, is_filler: bool) -> Mined | None:
        """Sign and broadcast a transaction until a final block has used its nonce. Runs in a workflow body.

        A filler is an empty transaction that closes a gap in the nonces. It returns None if another
        transaction has used the nonce.
        """
        signed: list[_Signed] = []
        status = _Status(needs_signing=True)
        while status.mined is None and not status.is_taken:
            if status.needs_signing:
                signed.append(await step(self._sign, order, signed[-1:], repeatable=True))
            status = await step(self._follow, order, signed, is_filler, repeatable=True, interruptible=True)
        await step(self._release, order)
        return status.mined

    async def _estimate(self, call: ChainCall) -> tuple[_Order, str]:
        """Estimate the gas of `call`, and raise `Rejected` if the call would fail.

        Returns the unsigned transaction with the lowest possible nonce, and the key of the current run.
        """
        account = (await self.account()).address
        if is_checksum_formatted_address(call.to) and not is_checksum_address(call.to):
            raise Rejected(f"{call.to} has an invalid checksum (EIP-55): check it for a typing error")
        parameters = {
            "from": account,
            "to": call.to,
            "value": hex(int(call.wei)),
            "data": f"0x{call.data.hex()}",
        }
        try:
            gas = await self._rpc.number("eth_estimateGas", parameters)
        except RpcRefused as refusal:
            if _FAILS.search(refusal.message):
                raise Rejected(refusal.message) from None
            raise
        if gas != _TRANSFER_GAS:
            gas = gas * 5 // 4  # A contract's state may change before it is called.
        fee, _ = await self._offer([])
        cost = int(call.wei) + gas * fee
        if await self._rpc.number("eth_getBalance", account, "latest") < cost:
            raise Rejected(f"{account} has less than {cost} wei, which the call may cost with its fee")
        run = step_here("send").run.record.path
        return _Order(call, account, await self._transaction_count(account), gas), run

    async def _offer(self, earlier: Sequence[_Signed]) -> tuple[int, int]:
        """Return the fee and the tip to offer, in wei per gas, outbidding the `earlier` transactions.

        A fee that is too close to the cap for another raise is set to the cap at once.
        """
        tip = await self._rpc.number("eth_maxPriorityFeePerGas")
        fee = 2 * int((await self._rpc.block("latest")).base_fee_per_gas, 16) + tip
        for each in earlier:
            fee = max(fee, _raised(each.fee))
            tip = max(tip, _raised(each.tip))
        if _raised(fee) > self._max_fee:
            fee = self._max_fee
        return fee, min(tip, fee)

    async def _sign(self, order: _Order, earlier: Sequence[_Signed]) -> _Signed:
        fee, tip = await self._offer(earlier)
        call = order.call
        signed = (await self.account(order.account)).sign_transaction(
            {
                "chainId": self._rpc.chain_id,
                "nonce": order.nonce,
                "to": to_checksum_address(call.to),
                "value": int(call.wei),
                "data": call.data,
                "gas": order.gas,
                "maxFeePerGas": fee,
                "maxPriorityFeePerGas": tip,
            }
        )
        return _Signed(signed.hash.to_0x_hex(), signed.raw_transaction.to_0x_hex(), fee, tip)

    async def _follow(self, order: _Order, signed: list[_Signed], is_filler: bool) -> _Status:
        """Broadcast and poll until one of the `signed` transactions is final, or a higher fee is due.

        If a node has died during this step, it returns early and the workflow starts a new step. After two
        deaths, a step would be suspected of causing them, and such steps run one at a time.
        """
        with blockage() as blocked:
            return await self._poll_until_final(order, signed, blocked, is_filler=is_filler)

    async def _poll_until_final(
        self, order: _Order, signed: list[_Signed], blocked: Blockage, *, is_filler: bool
    ) -> _Status:
        polls = 0
        rival = _Rival(self._rpc)
        can_raise = _raised(signed[-1].fee) <= self._max_fee
        while (status := await self._poll(order, signed, rival)).mined is None:
            if status.is_taken and is_filler:
                break
            if status.is_taken:  # A server that lags looks the same, so this only parks the run.
                raise Conflict(
                    f"another transaction of {order.account} seems to have used the nonce {order.nonce}",
                    hint=f"if the chain has none of {', '.join(each.hash for each in signed)}, terminate "
                    "this run and send again; otherwise retry it. Let no other program use this account",
                )
            if status.is_in_a_block:
                blocked.clear()
            else:
                polls += 1
                is_due = polls % _POLLS_PER_FEE == 0
                can_pay = await self._broadcast(signed[-1], logs_errors=is_due)
                reason = "is not in a block yet" if can_pay else "costs more than its account has"
                blocked.set("an Ethereum block", f"the transaction {signed[-1].hash} {reason}")
                if is_due:
                    is_next = await self._fill_nonce_gap(order)
                    if is_next and can_raise and can_pay:
                        return _Status(needs_signing=True)
            if cast("Execution", current().execution).pages.tries.deaths:
                break
            if step_here("send").run.is_leaving:
                raise Unavailable(
                    "this node is handing the transaction over to another node", outcome=Outcome.UNKNOWN
                )
            await asyncio.sleep(self._poll_s)
        return status

    async def _poll(self, order: _Order, signed: list[_Signed], rival: _Rival) -> _Status:
        rpc = self._rpc
        final = await self._rpc.final_height()
        is_used = await self._transaction_count(order.account) > order.nonce  # Before the receipts.
        for each in reversed(signed):
            receipt = await rpc.request(_MAYBE_RECEIPT, "eth_getTransactionReceipt", each.hash)
            if receipt is not None:
                height = int(receipt.block_number, 16)
                if height > final:
                    return _Status(is_in_a_block=True)
                if (await rpc.block(height)).hash == receipt.block_hash:
                    return _Status(Mined(each.hash, height, int(receipt.status, 16) == 1))
        if not is_used:
            rival.forget()
            return _Status()
        is_taken = await rival.is_final(final)
        return _Status(is_in_a_block=not is_taken, is_taken=is_taken)

    async def _broadcast(self, signed: _Signed, *, logs_errors: bool) -> bool:
        """Send a signed transaction. Return False if the account lacks funds, so a higher fee cannot help.

        Other errors of the server are ignored, because the transaction may already be known or mined.
        """
        try:
            await self._rpc.request(str, "eth_sendRawTransaction", signed.raw)
        except RpcRefused as refusal:
            if logs_errors and "already" not in refusal.message:
                _log.warning(
                    "the Ethereum node rejected the transaction of run %s: %s",
                    step_here("send").run.record.path,
                    refusal.message,
                )
            return "insufficient funds" not in refusal.message.lower()
        return True

    async def _fill_nonce_gap(self, order: _Order) -> bool:
        """Return whether the chain has used all nonces before the nonce of `order`.

        If no live run holds the first unused nonce, start an empty transaction that fills the gap.
        """
        nonce = await self._transaction_count(order.account)
        if nonce < order.nonce and not await self._is_held(f"{order.account}/{nonce}"):
            await self._fill.options(id=f"{order.account}-{nonce}").start(order.account, nonce)
        return nonce >= order.nonce

    async def _is_held(self, key: str) -> bool:
        with suppress(NotFound):
            run = await self._holders.get(key)
            return run is not None and not (await self.send._definition.runs().read(run)).has_ended
        return False

    async def _release(self, order: _Order) -> None:
        await self._holders.delete(f"{order.account}/{order.nonce}")

    async def _transaction_count(self, account: str) -> int:
        return await self._rpc.number("eth_getTransactionCount", account, "latest")


def _raised(fee: int) -> int:
    """Return a fee that is a quarter higher. Servers replace a transaction for at least a tenth more."""
    return fee * 5 // 4 + 1


@lru_cache(maxsize=16)
def _accounts(keys: tuple[str, ...]) -> list[LocalAccount]:
    # Its dependency py_ecc raises the limit so far that deeply nested input would crash the process.
    limit = sys.getrecursionlimit()
    try:
        from eth_account import Account
    except ImportError:
        raise InvalidConfiguration(
            "sending to Ethereum needs the package eth-account", hint="pip install 'coterie[ethereum]'"
        ) from None
    finally:
        sys.setrecursionlimit(limit)
    if all(re.fullmatch(r"(0x)?[0-9a-fA-F]{64}", each) for each in keys):
        with suppress(ValueError):  # It is not on the curve. The library's error quotes it.
            return [Account.from_key(each) for each in keys]
    raise InvalidConfiguration("the key of an account must be a private key of 64 hexadecimal digits")
