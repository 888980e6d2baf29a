"""Where secrets come from, and where they must not show up."""

import logging
import traceback
from pathlib import Path
from typing import Any

import pytest

from coterie import App
from coterie._core.node.settings import resolve
from coterie._core.telemetry.log_output import LogFormatter
from coterie._ops.cli.main import main
from coterie._ops.cli.options import note_exposed
from coterie.errors import InvalidConfiguration
from coterie.events import Topic
from coterie.ledger import Ledger, verify_receipt
from coterie.ledger.ethereum import Ethereum
from coterie.ledger.notes import Signer
from coterie.services import client, service
from coterie.testing import Cluster

WORD = "hunter2-" * 4
SIGNER = Signer("shop.example/sales", bytes(range(32)))
POLICY = f"log {SIGNER.verifier}\nquorum none"


def shop(**options: Any) -> tuple[App, Topic[int], Ledger[int]]:
    app = App("shop")
    sales = Topic(app, "sales", int, partitions=1)
    return app, sales, Ledger(app, sales, origin="shop.example/sales", id=str, **options)


@pytest.mark.parametrize(
    ("source", "content", "problem"),
    [
        ({"key_env": "ABSENT_KEY"}, b"", "from the variable ABSENT_KEY is not set"),
        ({"key_env": "EMPTY_KEY"}, b"", "from the variable EMPTY_KEY is empty"),
        ({"key_file": "absent"}, b"", "from the file absent cannot be read: No such file"),
        ({"key_file": "key"}, b"\n", "from the file key is empty"),
        ({"key_file": "key"}, b"# paste the key here\n", "is empty"),
        ({"key_file": "/dev/zero"}, b"", "at most 1 MiB"),
        ({"key_file": "key"}, WORD.encode() + b"\xff", "not UTF-8"),
        ({"key_file": "key"}, WORD.encode(), "invalid private key"),
    ],
)
async def test_a_node_does_not_start_without_its_key(
    source: dict[str, str], content: bytes, problem: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EMPTY_KEY", "")
    (tmp_path / "key").write_bytes(content)
    with pytest.raises(InvalidConfiguration, match=problem) as raised:
        async with Cluster(shop(**source)[0], nodes=1):
            pass
    assert WORD not in "".join(traceback.format_exception(raised.value))


async def test_a_process_that_only_reads_and_verifies_needs_no_key(tmp_path: Path) -> None:
    key, policy, engine = tmp_path / "key", tmp_path / "policy", f"sqlite:///{tmp_path}/shop.db"
    key.write_text(SIGNER.reveal())
    policy.write_text(POLICY)
    app, sales, ledger = shop(key_file=key, policy=policy)
    async with Cluster(app, nodes=1, engine=engine):
        await sales.publish(7)
        await ledger.prove("7")
    key.unlink()
    app, _, ledger = shop(key_file=key, policy=policy)
    Ethereum(app, "main", url="http://127.0.0.1:1", chain_id=1, key_env="ABSENT_KEY")
    async with app.connect(engine):
        assert verify_receipt(await ledger.prove("7"), POLICY).position == 0
        assert await ledger.verify() == 1


@pytest.mark.nightly
async def test_keys_appear_in_no_log_line_status_or_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    wallet, url = "a1b2" * 16, "http://127.0.0.1:1/v3/k3y0fThePr0vider"
    (tmp_path / "key").write_text(SIGNER.reveal())
    monkeypatch.setenv("WALLET", wallet)
    app, sales, ledger = shop(key_file=tmp_path / "key")
    Ethereum(app, "main", url=url, chain_id=1, key_env="WALLET")
    leak = f"leaked {SIGNER.reveal()} {wallet} {url}"

    @service(app)
    class Careless:
        async def fail(self) -> None:
            raise ValueError(leak)

    caplog.set_level(logging.DEBUG)
    async with Cluster(app, nodes=1) as cluster:
        await sales.publish(7)
        await ledger.prove("7")
        shown = f"{caplog.text} {ledger!r}"  # These records are not masked yet.
        with pytest.raises(Exception, match="leaked") as raised:
            await client(app, Careless).fail()
        shown += f"{raised.value} {cluster.nodes[0].runtime.status()}"
    logged = "".join(map(LogFormatter("text").format, caplog.records))
    assert "leaked (secret) (secret) (secret)" in logged
    for secret in (SIGNER.reveal()[-30:], wallet, "k3y0fThePr0vider"):
        assert secret not in shown + logged


def test_secret_settings_can_be_read_from_files(tmp_path: Path) -> None:
    (tmp_path / "key").write_text(f"{WORD}1\n# the old one\n{WORD}2\n")
    (tmp_path / "url").write_text(f"redis://:{WORD}@db\n")
    (tmp_path / "short").write_text(f"{WORD}\nshort")
    (tmp_path / "prose").write_text("paste the token here")
    (tmp_path / "coterie.toml").write_text('security.cluster_key_file = "key"\nengine = "memory:"')
    config, settings = resolve({}, {"COTERIE_ENGINE_FILE": "url"}, tmp_path)
    assert (config.lines("cluster_key"), config.engine) == ((f"{WORD}1", f"{WORD}2"), f"redis://:{WORD}@db")
    assert WORD not in f"{config} {[each.source for each in settings]}"
    direct = resolve({}, {"COTERIE_CLUSTER_KEY": f"{WORD}3\n{WORD}4"}, tmp_path)[0]
    assert direct.lines("cluster_key") == (f"{WORD}3", f"{WORD}4")
    for environ, problem in (
        ({"COTERIE_HTTP_TOKEN": WORD, "COTERIE_HTTP_TOKEN_FILE": "key"}, "both set"),
        ({"COTERIE_HTTP_TOKEN_FILE": "/dev/null"}, "is empty"),
        ({"COTERIE_HTTP_TOKEN_FILE": ""}, "not empty"),
        ({"COTERIE_HTTP_TOKEN_FILE": "short"}, "at least 16"),
        ({"COTERIE_HTTP_TOKEN_FILE": "prose"}, "without spaces"),
        ({"COTERIE_CLUSTER_KEY": f"{WORD}\n\n{WORD}"}, "at least 16"),
    ):
        with pytest.raises(InvalidConfiguration, match=problem):
            resolve({}, environ, tmp_path)


def test_the_command_config_masks_settings_from_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("coterie._ops.cli.extensions.load_app", lambda _: App("shop"))
    Path("key").write_text(f"{WORD}1\n{WORD}2\n")
    Path("url").write_text(f"redis://:{WORD}@db\n")
    Path("coterie.toml").write_text('security.cluster_key_file = "key"\nengine_file = "url"')
    main(["config", "shop:app"])
    printed = capsys.readouterr().out
    assert "redis://db" in printed
    assert WORD not in printed


def test_credentials_on_a_command_line_get_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    given = {"engine": f"redis://:{WORD}@db", "events": "kafka://db", "http_token": WORD}
    note_exposed(resolve(given, {"COTERIE_CLUSTER_KEY": WORD})[1])
    said = capsys.readouterr().err
    assert [line.split()[-1] for line in said.splitlines()] == [
        "COTERIE_ENGINE_FILE",
        "COTERIE_HTTP_TOKEN_FILE",
    ]
    assert WORD not in said
