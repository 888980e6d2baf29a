"""The workflow that sends a transaction once.

A chain takes one transaction for each nonce of an account. So a run reserves its nonce in the engine, records
all that it signs before anybody sees it, and never signs with another nonce. It cannot ask the chain alone:
equal payments would get one nonce and one hash, and each would take the other's success for its own.
"""

from __future__ import annotations

import asyncio
import logging
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple, cast

import msgspec
from msgspec.structs import replace

from coterie import App, Durability, StrongMap, Transaction, Workflow, step
from coterie._core.concurrency.threads import run_in_own_thread
from coterie._core.effects.execution import Execution
from coterie._core.maps.kinds import declare_map
from coterie._core.ports.context import current
from coterie._core.tasks.steps import step_here
from coterie.errors import Conflict, InvalidArgument, InvalidConfiguration, NotFound, Outcome, Unavailable

from ..keys import KeyReader
from .rpc import ADDRESS, EthereumRpc, Quantity, RpcRefused

if TYPE_CHECKING:
    from eth_account.signers.local import LocalAccount

__all__ = ["ChainCall", "Mined", "Rejected", "Sender"]

_log = logging.getLogger("coterie.ethereum")

_PATIENCE = 10
"""After so many looks without a receipt, a transaction offers a higher fee."""
_TRANSFER_GAS = 21_000
_FAILS = re.compile(
    r"revert|insufficient funds|gas required exceeds|out of ?(gas|funds)|invalid opcode|evm error",
    re.IGNORECASE,
)
"""How servers say that a call cannot succeed. They share no code for it."""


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
                f"{self.to!r:.60} is not an address", hint="it is 0x and 40 hexadecimal digits"
            )
        if not re.fullmatch(r"[0-9]{1,77}", str(self.wei)):
            raise InvalidArgument(f"wei must be a whole number that is not negative, not {self.wei!r:.90}")
        if not isinstance(self.data, bytes):
            raise InvalidArgument(f"data must be bytes, not {self.data!r:.60}", hint="use bytes.fromhex")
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
    hash: str
    raw: str
    fee: int
    tip: int
    """Both in wei for each unit of gas."""


class _Receipt(msgspec.Struct, frozen=True, rename="camel"):
    block_number: Quantity
    block_hash: str
    status: Quantity


_MAYBE_RECEIPT = cast("type[_Receipt | None]", _Receipt | None)


class _Look(NamedTuple):
    mined: Mined | None = None
    is_in_a_block: bool = False
    is_taken: bool = False
    """Whether another transaction has its nonce for good."""
    needs_signing: bool = False


class Sender:
    """Declares the workflows of one chain. `max_fee` is in wei for each unit of gas."""

    def __init__(
        self, app: App, name: str, rpc: EthereumRpc, key: KeyReader, *, max_fee: int, poll_s: float
    ) -> None:
        self._rpc = rpc
        self._key = key
        self._max_fee = max_fee
        self._poll_s = poll_s
        self._next: StrongMap[int] = declare_map(
            app, StrongMap(f"{name}.nonces", int, durability=Durability.POWER_LOSS)
        )
        self._holders: StrongMap[str] = declare_map(app, StrongMap(f"{name}.holders", str))
        """The run that has each nonce which is not final yet."""

        @app.transactional
        async def reserve(txn: Transaction, order: _Order, run: str) -> _Order:
            nonce = max(order.nonce, await txn.get(self._next, order.account, 0))
            txn.put(self._next, order.account, nonce + 1)
            txn.put(self._holders, f"{order.account}/{nonce}", run)
            return replace(order, nonce=nonce)

        async def send(call: ChainCall) -> Mined:
            order, run = await step(self._estimate, call, interruptible=True)
            order = await step(reserve, order, run, pivot=True)
            mined = await self._deliver(order, is_filler=False)
            assert mined is not None  # noqa: S101 - only a filler gives way
            return mined

        async def fill(account: str, nonce: int) -> None:
            await self._deliver(_Order(ChainCall(account), account, nonce, _TRANSFER_GAS), is_filler=True)

        self.send: Workflow[[ChainCall], Mined] = app.workflow(name=f"{name}-send")(send)
        self._fill = app.workflow(name=f"{name}-fill")(fill)

    async def account(self, address: str = "") -> LocalAccount:
        """Return the account of the first key, or that of an earlier key with this address."""
        accounts = await run_in_own_thread(_accounts, self._key())  # The library takes a second to load.
        if found := [each for each in accounts if address in {"", each.address}]:
            return found[0]
        raise InvalidConfiguration(
            f"{self._rpc.name} has lost the key of {address}", hint="add it as a line, and restart the nodes"
        )

    async def _deliver(self, order: _Order, *, is_filler: bool) -> Mined | None:
        """Sign and follow an order until its nonce is used for good. Part of the body of both workflows."""
        signed, look = list[_Signed](), _Look(needs_signing=True)
        while look.mined is None and not look.is_taken:
            if look.needs_signing:
                signed.append(await step(self._sign, order, signed[-1:], repeatable=True))
            look = await step(self._follow, order, signed, is_filler, repeatable=True, interruptible=True)
        await step(self._release, order)
        return look.mined

    async def _estimate(self, call: ChainCall) -> tuple[_Order, str]:
        """Return an order with the least nonce that it could have, and the name of the run."""
        from eth_utils.address import is_checksum_address, is_checksum_formatted_address

        account = (await self.account()).address
        if is_checksum_formatted_address(call.to) and not is_checksum_address(call.to):
            raise Rejected(f"{call.to} has a typing error: its capitals do not fit (EIP-55)")
        asked = {"from": account, "to": call.to, "value": hex(int(call.wei)), "data": f"0x{call.data.hex()}"}
        try:
            gas = await self._rpc.number("eth_estimateGas", asked)
        except RpcRefused as refusal:
            if _FAILS.search(refusal.message):
                raise Rejected(refusal.message) from None
            raise
        gas = gas if gas == _TRANSFER_GAS else gas * 5 // 4  # A contract may change before it is called.
        cost = int(call.wei) + gas * (await self._offer([]))[0]
        if await self._rpc.number("eth_getBalance", account, "latest") < cost:
            raise Rejected(f"{account} has less than {cost} wei, which the call may cost with its fee")
        run = step_here("send").run.record.path
        return _Order(call, account, await self._count(account, "latest"), gas), run

    async def _offer(self, earlier: Sequence[_Signed]) -> tuple[int, int]:
        """Return a fee and a tip. A fee too near the cap to be raised again could never get there."""
        tip = await self._rpc.number("eth_maxPriorityFeePerGas")
        fee = 2 * int((await self._rpc.block("latest")).base_fee_per_gas, 16) + tip
        for each in earlier:
            fee, tip = max(fee, _raised(each.fee)), max(tip, _raised(each.tip))
        fee = fee if _raised(fee) <= self._max_fee else self._max_fee
        return fee, min(tip, fee)

    async def _sign(self, order: _Order, earlier: Sequence[_Signed]) -> _Signed:
        from eth_utils.address import to_checksum_address

        (fee, tip), call = await self._offer(earlier), order.call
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

    async def _follow(self, order: _Order, signed: list[_Signed], is_filler: bool) -> _Look:
        """Broadcast until one of the transactions is final, or a higher fee is due.

        It ends early if a node has died in it. After two deaths, steps are suspects and run one at a time.
        """
        looks, can_raise = 0, _raised(signed[-1].fee) <= self._max_fee
        while (look := await self._look(order, signed)).mined is None:
            if look.is_taken and is_filler:
                break
            if look.is_taken:  # A server that lags looks the same, so this only parks the run.
                raise Conflict(
                    f"another transaction of {order.account} seems to have used the nonce {order.nonce}",
                    hint=f"if the chain has none of {', '.join(each.hash for each in signed)}, terminate "
                    "this run and send again; otherwise retry it. Let no other program use this account",
                )
            if not look.is_in_a_block:
                looks += 1
                is_due = looks % _PATIENCE == 0
                can_pay = await self._broadcast(signed[-1], complains=is_due)
                if is_due and await self._clear_the_way(order) and can_raise and can_pay:
                    return _Look(needs_signing=True)
            if cast("Execution", current().execution).pages.tries.deaths:
                break
            if step_here("send").run.is_leaving:
                raise Unavailable("the node leaves the transaction to another", outcome=Outcome.UNKNOWN)
            await asyncio.sleep(self._poll_s)
        return look

    async def _look(self, order: _Order, signed: list[_Signed]) -> _Look:
        rpc, final = self._rpc, await self._rpc.final_height()
        is_used = await self._count(order.account, hex(final)) > order.nonce  # Before the receipts.
        for each in reversed(signed):
            if (receipt := await rpc.ask(_MAYBE_RECEIPT, "eth_getTransactionReceipt", each.hash)) is not None:
                height = int(receipt.block_number, 16)
                if height > final:
                    return _Look(is_in_a_block=True)
                if (await rpc.block(height)).hash == receipt.block_hash:
                    return _Look(Mined(each.hash, height, int(receipt.status, 16) == 1))
        return _Look(is_taken=is_used)

    async def _broadcast(self, signed: _Signed, *, complains: bool) -> bool:
        """Return false if the account lacks the money, which a higher fee would only make worse.

        A refusal decides nothing else: the transaction may be known already, or mined. Only a receipt does.
        """
        try:
            await self._rpc.ask(str, "eth_sendRawTransaction", signed.raw)
        except RpcRefused as refusal:
            if complains and "already" not in refusal.message:
                _log.warning("%s waits: %s", step_here("send").run.record.path, refusal.message)
            return "insufficient funds" not in refusal.message.lower()
        return True

    async def _clear_the_way(self, order: _Order) -> bool:
        """Return whether all earlier nonces are used. If nobody will use the next, send nothing with it."""
        nonce = await self._count(order.account, "latest")
        if nonce < order.nonce and not await self._is_held(f"{order.account}/{nonce}"):
            await self._fill.options(id=f"{order.account}-{nonce}").start(order.account, nonce)
        return nonce >= order.nonce

    async def _is_held(self, key: str) -> bool:
        with suppress(NotFound):
            run = await self._holders.get(key)
            return run is not None and not (await self.send.runs().read(run)).has_ended
        return False

    async def _release(self, order: _Order) -> None:
        await self._holders.delete(f"{order.account}/{order.nonce}")

    async def _count(self, account: str, block: str) -> int:
        return await self._rpc.number("eth_getTransactionCount", account, block)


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
    raise InvalidConfiguration("the key of an account is a private key of 64 hexadecimal digits")
