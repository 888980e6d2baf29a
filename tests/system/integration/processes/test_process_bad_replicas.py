"""Bad input for eventual maps, in real processes. Nothing harmful spreads, and each case has a way back."""

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from process_harness import PATIENCE_S, Coterie, command, eventually

pytestmark = pytest.mark.nightly

YEAR_S = 365 * 86_400
PROGRAM = """
import os, time
from coterie import App
from coterie.services import service
from coterie.replicated import CausalMap, EventualMap, PNCounter, Record, Register, RemoveWinsSet
from coterie._core.ports.context import bound
from coterie.replicated.merged.persistence import compactor
from coterie.replicated.merged.state import replica
from coterie.replicated.merged.access.binding import MergedBinding

if "NO_HORIZON" in os.environ:
    compactor.MARK_S, compactor.COMPACT_EVERY_S = 0, 0.05
if "NO_DELIVERY" in os.environ:
    replica.Replica.undelivered = lambda _: ()
time.time = lambda real=time.time: real() + float(os.environ.get("AHEAD_S", 0))

class Team(Record):
    members: RemoveWinsSet[int] if "NEW_TYPE" in os.environ else RemoveWinsSet[str]
    visits: PNCounter
    last: Register[str]

app = App("shop")
teams = (CausalMap if "CAUSAL" in os.environ else EventualMap)(app, "teams", Team)

@service(app)
class Teams:
    async def join(self, who: str) -> None:
        await teams.update("k", lambda team: (team.members.add(who), team.visits.add(), team.last.set(who)))

    async def leave(self, who: str) -> None:
        await teams.update("k", lambda team: team.members.remove(who))

    async def collected(self) -> bool:
        return not await bound(MergedBinding, teams).read(teams, "teams/k", fresh=True)

    async def read(self) -> Team:
        return await teams.get("k")
"""
KEY = {"COTERIE_CLUSTER_KEY": "k" * 32}


class Site:
    """Nodes that share an engine, but no data directory."""

    def __init__(self, start: Callable[..., Coterie], folder: Path, http: httpx.Client) -> None:
        self._start, self._folder, self._http = start, folder, http
        self._engine = f"--engine=sqlite:///{folder}/engine.db"
        self._urls: dict[str, str] = {}

    def run(self, name: str, **environment: str) -> Coterie:
        options = f"--name={name}", f"--data={name}", self._engine, "--http=127.0.0.1:0", "--json"
        node = self._start("run", "shop.py", *options, environment=KEY | environment)
        self._urls[name] = node.wait_event("ready")["http"]
        return node

    def shell(self, line: str, code: int = 0, **environment: str) -> str:
        done = command(*line.split(), self._engine, folder=self._folder, environment=KEY | environment)
        assert (done.returncode, "Traceback" in done.stderr) == (code, False), done.stderr
        return " ".join((done.stdout + done.stderr).split())

    def call(self, name: str, method: str, **arguments: str) -> Any:
        answer = self._http.post(f"{self._urls[name]}/Teams/{method}", json=arguments).raise_for_status()
        return json.loads(answer.text or "null")

    def agree(self, names: str, **fields: object) -> None:
        eventually(lambda: all(fields.items() <= self.call(n, "read").items() for n in names), str(fields))


@pytest.fixture
def site(start: Callable[..., Coterie], tmp_path: Path) -> Iterator[Site]:
    (tmp_path / "shop.py").write_text(PROGRAM)
    with httpx.Client(timeout=PATIENCE_S, trust_env=False) as http:
        yield Site(start, tmp_path, http)


def test_a_clock_a_year_off_is_reported_and_blocks_no_write(site: Site) -> None:
    first = site.run("a")
    site.run("b")
    for ahead_s, said in [(YEAR_S, "ahead of"), (-YEAR_S, "behind")]:
        node = site.run("c", AHEAD_S=str(ahead_s))
        eventually(lambda: f"s {said} the cluster" in node.stderr, "the error")  # noqa: B023
        for name in "ca":
            site.call(name, "join", who=name)
            site.agree("abc", last=name)
        node.kill()
    assert "this machine's clock" not in first.stderr


def test_nodes_cope_with_a_restored_copied_retyped_or_damaged_replica(site: Site, tmp_path: Path) -> None:
    site.run("a")
    node = site.run("b")
    site.call("b", "join", who="ada")
    shutil.copytree(tmp_path / "b", tmp_path / "copy")
    assert "is already running" in site.shell("run shop.py --name=b --data=copy --http=off", 1)
    site.call("b", "leave", who="ada")
    site.call("b", "join", who="bob")
    site.agree("ab", members=["bob"], visits=2)
    node.kill()

    again = "run shop.py --name=b --data=b --http=off"
    (journal,) = (tmp_path / "b/shop.replicas/b").glob("*.journal")
    sound = journal.read_bytes()
    journal.write_bytes(sound.replace(b"ada", b"eve", 1))
    assert f"{journal.name} is damaged" in site.shell(again, 1)
    journal.write_bytes(sound)
    assert "`value.members[]` is int here" in site.shell(again, 2, NEW_TYPE="")
    assert "its stored data is eventual" in site.shell(again, 2, CAUSAL="1")

    shutil.rmtree(tmp_path / "b")
    (tmp_path / "copy").rename(tmp_path / "b")
    site.run("b")
    site.call("b", "join", who="cleo")
    site.agree("ab", members=["bob", "cleo"], visits=3)


def test_a_node_that_returns_after_the_horizon_loses_no_addition(site: Site) -> None:
    late = site.run("b", NO_DELIVERY="")
    site.call("b", "join", who="ada")
    late.kill()
    site.run("a", NO_HORIZON="")
    site.call("a", "leave", who="ada")
    eventually(lambda: site.call("a", "collected"), "a collection")
    assert site.call("a", "read")["members"] == []

    site.run("b")
    site.agree("ab", members=["ada"], visits=1)
