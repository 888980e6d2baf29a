"""Tables and colour, as a terminal gets them."""

import os
import pty
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from coterie._core.node import NodeConfig
from coterie._core.ports import mask_url
from coterie._ops.cli.up import node_config
from coterie.errors import InvalidConfiguration

COTERIE = (sys.executable, "-m", "coterie")
PROGRAM = "from coterie import App\napp = App('sample')\nnotes = app.map('notes', str)\n"
SCRIPT = """
from coterie._ops.cli.output import fail, print_table
from coterie.errors import NotFound
print_table(("key", "value"), [("[red]a[/]", ("yes", "green")), ("b" * 300, "c")])
fail(NotFound("gone", hint="look elsewhere"), as_json=False)
"""
WIDE = """
from coterie._ops.cli.output import print_table
columns = ("name", "place", "third", "fourth", "last")
print_table(columns, [("alpha", "x" * 60, "", "", "[z]"), ("beta", "", ("w", "green"), "", "")])
"""


def on_a_terminal(command: Sequence[str], **environment: str) -> str:
    """Run a command on a terminal of 80 columns and return all that it shows."""
    outer, inner = pty.openpty()
    inherited = {k: v for k, v in os.environ.items() if k not in {"NO_COLOR", "FORCE_COLOR", "COLUMNS"}}
    process = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=inner,
        stderr=inner,
        env={**inherited, "TERM": "xterm-256color", "COLUMNS": "80", **environment},
    )
    os.close(inner)
    shown = b""
    while True:
        try:
            chunk = os.read(outer, 65536)
        except OSError:  # Linux says EIO when the other side is closed.
            break
        if not chunk:
            break
        shown += chunk
    os.close(outer)
    process.wait(30)
    return shown.decode()


@pytest.mark.ci
def test_a_terminal_gets_colours_and_a_table_that_fits() -> None:
    shown = on_a_terminal((sys.executable, "-c", SCRIPT))
    assert "\x1b[32myes" in shown
    assert "\x1b[31m\x1b[1merror: " in shown
    assert "[red]a[/]" in shown
    assert shown.count("b") >= 300
    assert "─" in shown


@pytest.mark.ci
@pytest.mark.parametrize("value", ["1", "yes"])
def test_no_color_is_respected_on_a_terminal(value: str) -> None:
    shown = on_a_terminal((sys.executable, "-c", SCRIPT), NO_COLOR=value)
    assert "error: gone" in shown
    assert "b" * 300 + "  c" in shown
    assert "\x1b" not in shown


@pytest.mark.ci
def test_a_row_of_many_columns_becomes_a_block_where_a_terminal_is_narrow() -> None:
    shown = on_a_terminal((sys.executable, "-c", WIDE))
    lines = re.sub("\x1b\\[[0-9;]*m", "", shown).splitlines()
    assert lines == [
        "name    alpha",
        "place   " + "x" * 60,
        "last    [z]",
        "",
        "name    beta",
        "third   w",
        "",
    ]
    assert "\x1b[32mw" in shown
    wide = on_a_terminal((sys.executable, "-c", WIDE), COLUMNS="120")
    assert "─" in wide


@pytest.mark.ci
def test_without_a_terminal_there_are_no_escapes_at_all() -> None:
    done = subprocess.run((sys.executable, "-c", SCRIPT), capture_output=True, text=True, check=True)
    assert "\x1b" not in done.stdout + done.stderr
    assert "b" * 300 + "  c" in done.stdout


def test_each_node_of_up_has_a_name_and_addresses_of_its_own() -> None:
    config = NodeConfig(http="127.0.0.1:8000", listen="127.0.0.1:9000")
    nodes = [node_config("shop", config, index) for index in range(3)]
    assert [node.name for node in nodes] == ["shop-1", "shop-2", "shop-3"]
    assert [node.http for node in nodes] == [f"127.0.0.1:{port}" for port in (8000, 8001, 8002)]
    assert [node.listen for node in nodes] == [f"127.0.0.1:{port}" for port in (9000, 9001, 9002)]
    config = NodeConfig(http="off", listen="unix:/run/shop.sock")
    nodes = [node_config("shop", config, index) for index in range(2)]
    assert [node.http for node in nodes] == ["off", "off"]
    assert [node.listen for node in nodes] == ["unix:/run/shop.sock", "unix:/run/shop.sock-2"]
    assert node_config("shop", NodeConfig(http="127.0.0.1:0"), 2).http == "127.0.0.1:0"
    with pytest.raises(InvalidConfiguration, match="65536"):
        node_config("shop", NodeConfig(http="127.0.0.1:65535"), 1)


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("other://user:secret@a:4222,b", "other://a:4222,b"),
        ("postgres://:pw@h/db", "postgres://h/db"),
        ("other://token@h", "other://h"),
        ("postgres://ann:p&x=w@[::1]:5432/db", "postgres://[::1]:5432/db"),
        ("redis://ann:p@s/s@host:1/0", "redis://(secret)"),
        ("other://a:pw@h:1,other://b:pw@g:2", "other://(secret)"),
        ("postgres://h/db?user=a&password=pw&x=1", "postgres://h/db"),
        ("etcd://h?authToken=pw", "etcd://h"),
        ("redis://ann:p?s#s s@host:1/0", "redis://(secret)"),
        ("redis://ann:pw", "redis://(secret)"),
        ("postgres:ann:pw@host/db", "(secret)"),
        ("host=db user=ann password=p:w", "(secret)"),
        ("postgres://h/db?password=a@b", "postgres://(secret)"),
        ("unix:/run/shop@1.sock", "unix:/run/shop@1.sock"),
        ("redis:///ann:pw@b", "redis://(secret)"),
        ("sqlite:////var/a b.db?sync=off", "sqlite:////var/a b.db"),
        ("127.0.0.1:8000", "127.0.0.1:8000"),
    ],
)
def test_passwords_in_urls_are_masked(url: str, shown: str) -> None:
    assert mask_url(url) == shown


@pytest.mark.ci
def test_secrets_are_never_shown(tmp_path: Path) -> None:
    (tmp_path / "sample.py").write_text(PROGRAM)
    (tmp_path / "coterie.toml").write_text('security.cluster_key = "cluster-key-in-file"\n')
    environment = {**os.environ, "COTERIE_HTTP_TOKEN": "token-in-environment"}
    for extra in ((), ("--json",)):
        done = subprocess.run(
            (*COTERIE, "config", "sample.py", "--engine", "etcd://me:hidden@h", *extra),
            capture_output=True, text=True, check=True, cwd=tmp_path, env=environment,
        )  # fmt: skip
        assert done.stdout.count("(secret)") == 2
        assert "etcd://h" in done.stdout
        for secret in ("cluster-key-in-file", "token-in-environment", "hidden"):
            assert secret not in done.stdout + done.stderr


@pytest.mark.ci
def test_untrusted_strings_cannot_control_the_terminal() -> None:
    script = (
        "from coterie._ops.cli.output import fail, print_table\n"
        "from coterie.errors import NotFound\n"
        "print_table(('key',), [('\\x1b]0;title\\x07\\nnext',)])\n"
        "fail(NotFound('gone\\x1b[2J', hint='\\x9b'), as_json=False)\n"
    )
    shown = on_a_terminal((sys.executable, "-c", script), NO_COLOR="1")
    assert "\\x1b]0;title\\x07\\nnext" in shown
    assert "gone\\x1b[2J" in shown
    assert not re.search(r"[\x00-\x09\x0b-\x0c\x0e-\x1f\x7f-\x9f]", shown)


@pytest.mark.ci
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs a device that is always full")
def test_a_full_disk_is_not_reported_as_an_internal_error(tmp_path: Path) -> None:
    (tmp_path / "sample.py").write_text(PROGRAM)
    with Path("/dev/full").open("w") as full:
        done = subprocess.run(
            (*COTERIE, "config", "sample.py"),
            stdout=full, stderr=subprocess.PIPE, text=True, check=False, cwd=tmp_path,
        )  # fmt: skip
    assert done.returncode == 1
    assert "No space left on device" in done.stderr
    assert "bug" not in done.stderr


@pytest.mark.ci
def test_a_program_sets_up_its_own_logging(tmp_path: Path) -> None:
    program = "import atexit, logging\nlogging.basicConfig(level=logging.INFO)\n"
    program += "atexit.register(lambda: print(logging.getLogger().level))\n"
    (tmp_path / "sample.py").write_text(program + PROGRAM)
    done = subprocess.run(
        (*COTERIE, "run", "sample.py", "--engine", "sqlite:////dev/null/x.db"),
        capture_output=True, text=True, check=False, cwd=tmp_path,
    )  # fmt: skip
    assert (done.returncode, done.stdout) == (2, "20\n")
