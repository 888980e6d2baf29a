"""Where secrets come from, and where they must not show up."""

from __future__ import annotations

import asyncio
import pickle
import traceback
from pathlib import Path
from typing import Any

import pytest

from coterie import App
from coterie.access import EncryptionKeys
from coterie.cli.options import note_exposed
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.node.settings import resolve
from coterie.testing import Cluster

pytestmark = pytest.mark.exhaustive

WORD = "hunter2-" * 4


def test_the_order_of_sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def found(**source: Any) -> str:
        return App("a").secret("api-key", **source).reveal()

    (tmp_path / "api-key").write_text("mounted\n")
    (tmp_path / "pem").write_text("two\nlines\n")
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    assert found() == "mounted"
    assert found(file=tmp_path / "pem") == "two\nlines"
    assert found(command="echo 'no $SHELL'") == "no $SHELL"
    monkeypatch.setenv("COTERIE_SECRET_API_KEY_FILE", str(tmp_path / "api-key"))
    assert found(command=["false"]) == "mounted"
    monkeypatch.setenv("COTERIE_SECRET_API_KEY", "direct")
    with pytest.raises(InvalidConfiguration, match="both set"):
        found()
    monkeypatch.delenv("COTERIE_SECRET_API_KEY_FILE")
    assert found() == "direct"


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ({}, "set COTERIE_SECRET_ABSENT"),
        ({"file": "/dev/null"}, "is empty"),
        ({"file": "/dev/zero"}, "at most 1 MiB"),
        ({"command": ["printf", rf"{WORD}\377"]}, "not UTF-8"),
        ({"command": ["sh", "-c", f"echo {WORD}; echo {WORD} >&2; exit 3"]}, "exited with 3"),
        ({"command": ["sh", "-c", f"echo {WORD}; exec sleep 60"]}, "did not end"),
        ({"command": ["no-such-program", WORD]}, "No such file"),
        ({"command": f"TOKEN={WORD} vault"}, "No such file"),
        ({"command": f"echo '{WORD}"}, "quotation"),
    ],
)
async def test_a_node_does_not_start_without_its_secret(
    source: dict[str, Any], problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if problem == "did not end":
        monkeypatch.setattr("coterie.kernel.secrets.COMMAND_TIMEOUT_S", 0.1)
    app = App("a")
    app.secret("absent", **source)
    async with app.connect("memory:"):
        pass  # A caller that does not use it needs none.
    with pytest.raises(InvalidConfiguration, match=problem) as raised:
        async with Cluster(app, nodes=1):
            pass
    assert WORD not in "".join(traceback.format_exception(raised.value))


async def test_a_bad_rotation_keeps_the_old_value(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", "coterie")
    app, file = App("a"), tmp_path / "keys"
    file.write_text(WORD)
    secret = app.secret("keys", file=file, refresh_s=0.01)
    anything = app.map("anything", dict[str, Any], encrypt=EncryptionKeys(secret))
    async with Cluster(app, nodes=1) as cluster:
        status = cluster.nodes[0].runtime.status
        file.write_text("hunter2")
        while "at least 32" not in status()["secrets"]["keys"]:
            await asyncio.sleep(0.05)
        assert secret.reveal() == WORD
        shown = f"{status()} {secret} {secret!r} {anything.encrypt}"
        file.write_text(f"{WORD}new\n{WORD}\n")
        while status()["secrets"]["keys"] != f"from the file {file}":
            await asyncio.sleep(0.01)
        assert [secret.matches(each) for each in (WORD, f"{WORD}new", "", "\udc80")] == [1, 1, 0, 0]
        with pytest.raises(InvalidArgument):
            await anything.put("leak", {"it": secret})
    with pytest.raises(TypeError):
        pickle.dumps(secret)
    assert caplog.text.count("at least 32") == 1
    assert "hunter2" not in shown + caplog.text


def test_settings_from_files_and_commands(tmp_path: Path) -> None:
    (tmp_path / "key").write_text(f"{WORD}1\n{WORD}2\n")
    (tmp_path / "coterie.toml").write_text('security.cluster_key_file = "key"\nengine = "memory:"')
    config, settings = resolve({}, {"COTERIE_ENGINE_COMMAND": f"echo redis://:{WORD}@db"}, tmp_path)
    assert (config.cluster_key, config.engine) == (f"{WORD}1", f"redis://:{WORD}@db")
    assert config.versions("cluster_key") == (f"{WORD}1", f"{WORD}2")
    assert WORD not in f"{config} {[each.source for each in settings]}"
    assert resolve({}, {"COTERIE_CLUSTER_KEY": WORD}, tmp_path)[0].versions("cluster_key") == (WORD,)
    for environ, problem in (
        ({"COTERIE_HTTP_TOKEN": WORD, "COTERIE_HTTP_TOKEN_FILE": "key"}, "both set"),
        ({"COTERIE_HTTP_TOKEN_FILE": "/dev/null"}, "is empty"),
        ({"COTERIE_HTTP_TOKEN_FILE": ""}, "not empty"),
        ({"COTERIE_HTTP_TOKEN_COMMAND": rf"printf '{WORD}\nshort'"}, "at least 16"),
        ({"COTERIE_HTTP_TOKEN_COMMAND": rf"printf '{WORD}\nthis is the old token'"}, "without spaces"),
    ):
        with pytest.raises(InvalidConfiguration, match=problem):
            resolve({}, environ, tmp_path)


def test_credentials_on_a_command_line_get_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    given = {"engine": f"redis://:{WORD}@db", "events": "kafka://db", "http_token": WORD}
    note_exposed(resolve(given, {"COTERIE_CLUSTER_KEY": WORD})[1])
    said = capsys.readouterr().err
    assert [line.split()[-1] for line in said.splitlines()] == [
        "COTERIE_ENGINE_FILE",
        "COTERIE_HTTP_TOKEN_FILE",
    ]
    assert WORD not in said


@pytest.mark.parametrize("urls", [("redis://:a@db", "redis://:a@other"), ("sqlite:a@db", "sqlite:b@db")])
def test_a_url_that_needs_a_restart_says_so(tmp_path: Path, urls: tuple[str, str]) -> None:
    (tmp_path / "url").write_text(urls[0])
    secret = resolve({}, {"COTERIE_ENGINE_FILE": "url"}, tmp_path)[0].secrets["engine"]
    (tmp_path / "url").write_text(urls[1])
    with pytest.raises(InvalidConfiguration, match="restart"):
        secret.reload()
    assert secret.reveal() == urls[0]


def test_a_file_with_only_a_comment_holds_no_secret(tmp_path: Path) -> None:
    (tmp_path / "key").write_text("# paste the cluster key here\n")
    with pytest.raises(InvalidConfiguration, match="is empty"):
        App("shop").secret("key", file=tmp_path / "key").reveal()
