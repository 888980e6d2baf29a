"""A command that acts logs one line, and never to standard output."""

import json
import logging
from pathlib import Path

import pytest
from commands import Ran, coterie

PROGRAM = """
from coterie import App
from coterie.access import Role, grant

app = App("shop")
grant(app, Role("clerk"), to=["group:staff"])
app.map("stock", int)
"""


def run(folder: Path, line: str, *, prelude: str = "") -> Ran:
    """Run a command as in a process of its own, which has none of pytest's log handlers."""
    (folder / "audited_shop.py").write_text(prelude + PROGRAM)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        patch.setenv("COTERIE_LOG_FORMAT", "json")
        return coterie(*line.replace("APP", "audited_shop.py").split(), "--json", cwd=folder)


def fields(ran: Ran) -> tuple[str, ...]:
    line = json.loads(ran.stderr)
    assert (line["logger"], line["who"].partition(":")[0]) == ("coterie.audit", "operator")
    return line["action"], line["target"], line["outcome"]


@pytest.mark.parametrize("prelude", ["", "import logging, sys; logging.basicConfig(stream=sys.stdout)"])
def test_an_action_is_logged_with_its_outcome_and_without_its_value(tmp_path: Path, prelude: str) -> None:
    ran = run(tmp_path, "maps put APP stock tea 987654", prelude=prelude)
    assert fields(ran) == ("maps put", "shop name=stock key=tea", "ok")
    assert "987654" not in ran.stderr
    assert "operator" not in ran.stdout
    assert fields(run(tmp_path, "maps put APP absent tea 1"))[2] == "failed"
    assert not run(tmp_path, "maps get APP stock tea").stderr


@pytest.mark.nightly
def test_keys_and_links_stay_out_of_the_lines(tmp_path: Path) -> None:
    assert run(tmp_path, "security api-keys create APP billing --role clerc").returncode == 2
    created = run(tmp_path, "security api-keys create APP billing --role clerk")
    key = created.json["key"]
    assert fields(created)[1].startswith("shop name=billing roles=clerk")
    assert key[20:] not in created.stderr
    assert [each["name"] for each in run(tmp_path, "security api-keys APP").json] == ["billing"]
    assert fields(run(tmp_path, f"security api-keys revoke APP {key}"))[1] == f"shop id={key[3:19]}"
    assert run(tmp_path, "security api-keys APP").json == []
    login = run(tmp_path, "security login APP ada --url https://shop.example")
    assert "/login#cl_" in login.json["link"]
    assert fields(login) == ("security login", "shop name=ada", "ok")
