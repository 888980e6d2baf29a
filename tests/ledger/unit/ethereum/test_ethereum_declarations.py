"""Mistakes that show without a chain."""

import subprocess
import sys
import traceback
from pathlib import Path
from typing import Any

import pytest

from coterie import App
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.ledger.ethereum import ChainCall, Ethereum
from coterie.testing import Cluster

BOB = "0x" + "b0" * 20


def declared(app: App, name: str = "main", **options: Any) -> Ethereum:
    return Ethereum(app, name, **{"url": "https://rpc.example/t0ken", "chain_id": 1} | options)


@pytest.mark.parametrize(
    "options",
    [
        {"url": b"https://rpc.example/t0ken"},
        {"key_env": b"t0ken"},
        {"key_env": f"0x{'ab' * 32} t0ken"},
        {"key_file": "wallet.key", "key_env": "WALLET"},
        {"chain_id": 0},
        {"chain_id": "1"},
        {"max_fee_gwei": 0},
        {"max_fee_gwei": float("nan")},
        {"confirmations": -1},
        {"confirmations": 1.5},
        {"poll_s": 0},
    ],
    ids=str,
)
def test_a_bad_chain_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidConfiguration, match=next(iter(options))) as refused:
        declared(App("shop"), **options)
    assert "t0ken" not in str(refused.value)


@pytest.mark.parametrize(
    ("address", "start"), [("0x12", 0), (BOB + "\n", 0), (None, 0), (BOB, -1), (BOB, "1")]
)
def test_bad_events_are_refused(address: Any, start: Any) -> None:
    chain = declared(App("shop"))
    with pytest.raises(InvalidConfiguration):
        chain.events("transfers", address=address, start=start)
    chain.events("transfers", address=BOB, start=0)


def test_sending_needs_a_key() -> None:
    with pytest.raises(InvalidConfiguration, match="no key"):
        _ = declared(App("shop")).send


def test_an_app_may_use_several_chains() -> None:
    app = App("shop")
    assert declared(app, "main", key_env="WALLET").send is not declared(app, "side", key_env="WALLET").send


@pytest.mark.parametrize(
    "arguments",
    [
        ("bob.eth",),
        (BOB[:-1],),
        (None,),
        *((BOB, wei) for wei in (-1, 1.0, 1e18, True, "0x10", "", None, 2**256)),
        (BOB, 0, "0xa9059cbb"),
        (BOB, 0, None),
    ],
    ids=str,
)
def test_a_bad_call_is_refused(arguments: tuple[Any, ...]) -> None:
    with pytest.raises(InvalidArgument):
        ChainCall(*arguments)


@pytest.mark.ci  # It needs eth-account.
@pytest.mark.parametrize(
    ("url", "key"),
    [
        ("wss://rpc.example/t0ken", "ab" * 32),
        ("http://127.0.0.1:1/t0ken", "ab" * 31),
        ("http://127.0.0.1:1/t0ken", "ff" * 32),
        ("http://127.0.0.1:1/t0ken", "00" * 32),
    ],
    ids=["no HTTP", "short key", "key beyond the curve", "key of zeros"],
)
async def test_a_node_does_not_start_with_a_bad_secret(tmp_path: Path, url: str, key: str) -> None:
    app = App("shop")
    (tmp_path / "key").write_text(key)
    Ethereum(app, "main", chain_id=1, url=url, key_file=tmp_path / "key")
    with pytest.raises(InvalidConfiguration, match=r"must begin with|key of an account") as refused:
        async with Cluster(app, nodes=1):
            pass
    told = "".join(traceback.format_exception(refused.value))
    assert "t0ken" not in told
    assert key not in told


@pytest.mark.nightly
def test_loading_a_key_leaves_the_recursion_limit() -> None:
    """With the limit that py_ecc sets, deeply nested input could use up the memory."""
    load = "from coterie.ledger.ethereum.sending import _accounts; _accounts(('1' * 64,))"
    program = f"{load}; import sys; print(sys.getrecursionlimit())"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "1000\n"
