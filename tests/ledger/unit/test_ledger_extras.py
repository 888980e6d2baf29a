"""A ledger, or an account on Ethereum, says which extra to install."""

import sys
from pathlib import Path

import pytest

from coterie import App
from coterie.errors import InvalidConfiguration
from coterie.events import Topic
from coterie.ledger import Ledger
from coterie.ledger.ethereum import Ethereum
from coterie.ledger.notes import Signer
from coterie.testing import Cluster


async def test_a_ledger_asks_for_the_extra_security(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (key := tmp_path / "key").write_text(Signer("shop.example/sales", bytes(32)).reveal())
    key.chmod(0o600)
    app = App("shop")
    ledger = Ledger(app, Topic(app, "sales", int, partitions=1), origin="shop.example/sales", key_file=key)
    monkeypatch.setitem(sys.modules, "cryptography", None)
    with pytest.raises(InvalidConfiguration, match=r"pip install 'coterie\[security\]'"):
        ledger._signer()


async def test_an_account_asks_for_the_extra_ethereum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WALLET", "5e" * 32)
    monkeypatch.setitem(sys.modules, "eth_account", None)
    app = App("shop")
    Ethereum(app, "main", url="http://127.0.0.1:1", chain_id=1, key_env="WALLET")
    with pytest.raises(InvalidConfiguration, match=r"pip install 'coterie\[ethereum\]'"):
        async with Cluster(app, nodes=1):
            pass
