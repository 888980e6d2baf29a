"""The main job balances the books of the shop, and says so when those of a broken shop do not."""

import ast
import os
import re
import shlex
import signal
import subprocess
import sys
import time
import tomllib
import urllib.request
from pathlib import Path
from typing import Any

import httpx
import pytest
from logins import log_in
from seeds import nightly

KILL_NOTICED = re.compile(
    r"\S+Z shop-\d WARNING coterie.membership: shop-\d has crashed; its work moves to other nodes\n"
)
ROOT = Path(__file__).parents[2]
BROKEN = Path(__file__).with_name("broken_shops")


def how(*arguments: str, cwd: Path) -> dict[str, Any]:
    """Return how the main job is started."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("COTERIE_")}
    environment["COTERIE_DATA"] = ".coterie"  # The default would leave a link beside the program.
    environment["PYTHONPATH"] = os.pathsep.join((str(ROOT / "src"), str(ROOT / "examples")))
    script = str(ROOT / "examples/main_job.py")
    return {
        "args": (sys.executable, script, "--orders", "200", "--buyers", "8", *arguments),
        "cwd": cwd,
        "env": environment,
        "text": True,
    }


def main_job(*arguments: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(**how(*arguments, cwd=cwd), capture_output=True, check=False)


def ask(line: str) -> str:
    """Do what a `curl` line does, and return the first line of the answer."""
    words = shlex.split(line)
    url = next(word for word in words if word.startswith("http"))
    body = words[words.index("--json") + 1] if "--json" in words else ""
    request = urllib.request.Request(url, body.encode(), {"content-type": "application/json"}, method="POST")
    with urllib.request.urlopen(request) as answer:
        return str(answer.readline().decode())


@pytest.mark.ci
def test_the_books_balance(tmp_path: Path) -> None:
    done = main_job(cwd=tmp_path)
    assert (done.returncode, KILL_NOTICED.sub("", done.stderr)) == (0, "")
    assert "killed shop-1" in done.stdout
    assert "restarted shop-1" in done.stdout
    assert re.search(r"lost or sold twice +none", done.stdout)
    assert re.search(r"longest interruption +[0-9.]+ s", done.stdout)
    assert "The books balance." in done.stdout
    # It did what it says: orders were sold, the stock ran out for some, and every order has an answer.
    accepted, answered = map(int, re.findall(r"orders accepted +(\d+) of (\d+)", done.stdout)[0])
    sold_out = int(re.findall(r"sold out +(\d+)", done.stdout)[0])
    assert f"{accepted} parcels for {accepted} orders" in done.stdout
    assert 0 < sold_out < accepted
    assert accepted + sold_out == answered == 200
    assert list(tmp_path.iterdir()) == []


@pytest.mark.nightly
def test_the_shop_stays_open_for_a_person_to_play_with(tmp_path: Path) -> None:
    job = subprocess.Popen(**how("--serve", cwd=tmp_path), stdout=subprocess.PIPE)
    try:
        assert job.stdout is not None
        printed: list[str] = []
        while not printed or printed[-1] != "Press Ctrl-C to stop.":
            line = job.stdout.readline()
            assert line, printed
            printed.append(line.strip())
        follow, kill, _ = printed[-3:]
        link = re.findall(r"http://\S+/login#\S+", "\n".join(printed))[-1]
        console = link.partition("/login")[0] + "/console/"
        session = log_in(link)

        def api(name: str, /, **arguments: object) -> Any:
            return httpx.post(f"{console}api/{name}", json=arguments, headers=session, timeout=None).json()

        assert ask(follow)
        while not (api("run_overview")["counts"]["parked"] and api("topics")[0]["dead_letters"]):
            time.sleep(0.5)
        assert api("retry_runs", status=["parked"])["result"]["changed"]
        assert api("replay_dead_letters", name="paid", all=True)["result"]
        os.kill(int(kill.split()[2]), signal.SIGKILL)
        assert "shop-2 died" in job.stdout.readline()
        assert "shop-2 is back" in job.stdout.readline()
        job.send_signal(signal.SIGINT)
        assert job.wait(60) == 0
    finally:
        job.kill()
        job.communicate()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.nightly
def test_an_unknown_engine_is_reported(tmp_path: Path) -> None:
    done = main_job("--engine", "mongo", cwd=tmp_path)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.startswith("error: no such engine: 'mongo' (there are etcd, postgres")
    assert len(done.stderr.splitlines()) == 1


@pytest.mark.nightly
@pytest.mark.servers
@pytest.mark.parametrize(
    "engine",
    [
        *("etcd", "etcd+redis", "postgres", "postgres+kafka", "redis"),
        *(pytest.param(name, marks=pytest.mark.nightly) for name in ("zookeeper+postgres", "consul")),
    ],
)
def test_the_books_balance_with_faults_in_the_engine_too(tmp_path: Path, engine: str) -> None:
    done = main_job("--engine", engine, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    for what in ("killed", "restarted"):
        assert f"{what} shop-1" in done.stdout
        for name in engine.split("+"):
            assert f"{what} {name}-" in done.stdout
    assert re.search(r"lost or sold twice +none", done.stdout)
    assert "The books balance." in done.stdout
    assert list(tmp_path.iterdir()) == []


@pytest.mark.nightly
@pytest.mark.servers("spanner", "redis")
def test_the_books_balance_on_the_emulator_of_spanner(tmp_path: Path) -> None:
    done = main_job("--engine", "spanner+redis", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    for words in ("killed shop-1", "spared spanner-0", "killed redis-", "The books balance."):
        assert words in done.stdout


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("shop", "complaint"),
    [
        ("lost_update", r"\d+ delivered is not \d+ left and \d+ sold"),
        nightly("forgotten_sale", r"lost: buyers hold receipts for \d+ articles, the books have \d+"),
        nightly("sold_again", r"sold twice: the books have \d+ articles sold, buyers ordered \d+"),
        nightly("shipped_again", r"shipped twice: \d+ parcels for \d+ orders"),
    ],
)
def test_a_broken_shop_is_caught(tmp_path: Path, shop: str, complaint: str) -> None:
    done = main_job("--shop", str(BROKEN / f"{shop}.py"), cwd=tmp_path)
    assert (done.returncode, KILL_NOTICED.sub("", done.stderr)) == (1, "")
    assert re.search(complaint, done.stdout), done.stdout
    assert "The books do not balance." in done.stdout


def test_make_run_installs_what_the_job_imports() -> None:
    """Here the developers' tools are installed as well; where `make run` comes first they are not."""
    script = (ROOT / "scripts/install.sh").read_text()
    rule = re.search(r"^install_run\(\) {\n((?:  .*\n)+)", script, re.MULTILINE)
    assert rule is not None
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    installed = {
        *re.findall(r"\w+", rule[1]),
        *(re.split(r"\W", name)[0] for name in project["dependencies"]),
    }
    tree = ast.parse((ROOT / "examples/main_job.py").read_text())
    imported = {alias.name for node in ast.walk(tree) if isinstance(node, ast.Import) for alias in node.names}
    imported |= {node.module or "" for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
    foreign = {name.partition(".")[0] for name in imported} - sys.stdlib_module_names - {"coterie", "lab"}
    assert foreign
    assert foreign <= installed
