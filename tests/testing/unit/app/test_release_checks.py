"""A check before a release never reports success about something that it has not looked at."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path
from runpy import run_path

import pytest
from commands import coterie

from coterie import App
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.lowlevel import load_app
from coterie.testing import Cluster, replay_workflows

BILLING = """
from coterie import App

app = App("shop")

@app.task
def bill(customer: {}) -> None: ...
"""
REFUNDS = """
from coterie import App, receive, step

app = App("shop")
approved = app.signal("approved", bool)

async def {step}() -> None: ...

@app.workflow
async def refund() -> None:
    await step({step})
    await receive(approved)

@app.task
async def mail(number: int) -> None: ...
"""


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write_package(folder: str, kind: str) -> None:
    Path(folder, "billed_shop").mkdir(parents=True, exist_ok=True)
    Path(folder, "billed_shop/__init__.py").touch()
    Path(folder, "billed_shop/jobs.py").write_text(BILLING.format(kind))


def check(target: str, against: str, *, installed: str = "") -> tuple[int, str]:
    """Run the check in a process of its own, in which the folder `installed` is on the path."""
    path = os.pathsep.join(filter(None, (installed, os.environ.get("PYTHONPATH"))))
    command = [sys.executable, "-P", "-m", "coterie", "check", target, "--against", against]
    ran = subprocess.run(command, env=os.environ | {"PYTHONPATH": path}, capture_output=True, check=False)
    return ran.returncode, (ran.stdout + ran.stderr).decode()


@pytest.mark.ci
def test_a_package_in_the_current_folder_is_compared_with_its_old_version() -> None:
    write_package("old", "int")
    write_package(".", "str")
    status, output = check("billed_shop/jobs.py", "old/billed_shop/jobs.py")
    assert (status, "breaks" in output) == (1, True)


@pytest.mark.ci
def test_an_old_version_does_not_import_the_installed_new_one() -> None:
    write_package("src", "int")
    for file in ("main.py", "old_main.py"):
        Path(file).write_text("from billed_shop.jobs import app\n")
    for words in ("init", "add .", "-c user.name=a -c user.email=a@example.com commit -m old"):
        subprocess.run(["git", *words.split()], capture_output=True, check=True)
    write_package("src", "bytes")
    status, output = check("main.py", "git:HEAD", installed="src")
    assert (status, "breaks" in output) == (1, True)
    status, output = check("main.py", "old_main.py", installed="src")
    assert (status, "both versions load it from" in output) == (2, True)


def test_a_target_is_not_loaded_from_another_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.path", list(sys.path))
    write_package("one", "int")
    write_package("two", "str")
    try:
        load_app("one/billed_shop/jobs.py")
        with pytest.raises(InvalidConfiguration, match=r"must come from two/.*was loaded from .*/one/"):
            load_app("two/billed_shop/jobs.py")
    finally:
        del sys.modules["billed_shop"], sys.modules["billed_shop.jobs"]


async def test_an_export_has_all_runs_that_have_begun_and_a_sample_of_the_backlog() -> None:
    Path("refunds.py").write_text(REFUNDS.format(step="reserve"))
    shop, engine = run_path("refunds.py"), "sqlite:///.coterie/shop.db"
    async with Cluster(shop["app"], nodes=1, engine=engine):
        for waiting in [await shop["refund"].start() for _ in range(3)]:
            while (await waiting.status()).status != "waiting":
                await asyncio.sleep(0.01)
        for number in range(5):
            await shop["mail"](number)
    async with shop["app"].connect(engine):
        for number in range(100, 125):
            await shop["mail"].start(number)
    exported = await asyncio.to_thread(coterie, "runs", "export", "refunds.py", "--limit", "2")
    numbers = [run["arguments"]["number"] for run in exported.json["runs"] if run["workflow"] == "mail"]
    assert sorted(numbers) == [3, 4, *range(100, 110), *range(115, 125)]
    Path("runs.json").write_text(exported.stdout)
    # A later file, in which the runs have got less far, must not hide their problems.
    Path("early.json").write_text(json.dumps(exported.json | {"runs": unbegun(exported.json["runs"])}))
    Path("changed.py").write_text(REFUNDS.format(step="hold"))
    replayed = await asyncio.to_thread(coterie, "runs", "replay", "changed.py", "runs.json", "early.json")
    assert replayed.stdout.endswith("22 of 25 recorded runs can continue with this code.\n")


def unbegun(runs: list[dict[str, object]]) -> list[dict[str, object]]:
    return [run | {"steps": []} for run in runs if run["workflow"] == "refund"]


async def test_a_replay_of_no_files_is_no_pass() -> None:
    with pytest.raises(InvalidArgument, match="at least one file"):
        await replay_workflows(App("shop"), *Path().glob("*.json"))


LOGINS = """
from payload_codecs import Encrypting
from pydantic import BaseModel, SecretStr

from coterie import App

app = App("shop", payload_codec={codec})

class Card(BaseModel):
    pin: SecretStr

@app.task
async def link({parameter}) -> None: ...
"""


@pytest.mark.ci
@pytest.mark.parametrize(
    ("parameter", "arguments", "codec", "refusal"),
    [
        ("user: str", '{"user": "hunter22"}', None, ""),
        ("api_key: str", '{"api_key": "hunter22"}', None, "has a secret"),
        ("card: Card", '{"card": {"pin": "hunter22"}}', None, "has a secret"),
        ("user: str", '{"user": "hunter22"}', "Encrypting()", "encodes its payloads"),
    ],
)
def test_an_export_shows_secrets_only_on_request(parameter: str, arguments: str, codec, refusal: str) -> None:
    target = f"logins_{parameter.partition(':')[0]}_{bool(codec)}.py"
    Path(target).write_text(LOGINS.format(parameter=parameter, codec=codec))
    coterie("runs", "start", target, "link", arguments)
    exported = coterie("runs", "export", target)
    assert refusal in exported.stderr
    assert ("hunter22" in exported.stdout) == (not refusal)
    assert "hunter22" in coterie("runs", "export", target, "--with-secrets").stdout
