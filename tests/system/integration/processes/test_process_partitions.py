"""Merged maps on real processes, under `kill -9` and real partitions. Clients judge what HTTP tells them.

Three nodes, Redis and the clients each have a network namespace. `COTERIE_LAB_ROUNDS` makes the run longer,
and `COTERIE_TEST_SEED` repeats its choices. Add `-s` to see the counts.
"""

import itertools
import os
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
from process_harness import Coterie, eventually
from process_lab import NODES, SECRET, Lab, running
from seeds import SEED

from coterie.errors import Outcome, Unavailable
from coterie.testing.history import Recorder, check

pytestmark = [pytest.mark.nightly, pytest.mark.servers("redis")]

PROGRAM = str(Path(__file__).with_name("process_forum.py"))
KEYS, SETS = "xyz", ("tags", "labels")


@pytest.fixture
def lab(start: Callable[..., Coterie], tmp_path: Path) -> Iterator[Lab]:
    yield from running(PROGRAM, start, tmp_path)


class Users:
    """Sessions that go to a random node for each request, and what they were told."""

    def __init__(self, lab: Lab, http: httpx.Client, rng: random.Random) -> None:
        self.recorder = Recorder(time.monotonic_ns)
        self.counts: Counter[str] = Counter()
        self.tokens: dict[int, str] = {}
        self.kept: dict[str, set[int]] = {name: set() for name in SETS}
        self.removed: dict[str, set[int]] = {name: set() for name in SETS}
        self._lab, self._http, self._rng, self._values = lab, http, rng, itertools.count(1)

    def call(self, node: str, method: str, **arguments: Any) -> Any:
        url = f"http://{self._lab.network.address(node)}/Forum/{method}"
        headers = {"authorization": f"Bearer {SECRET}"}
        try:
            response = self._http.post(url, json=arguments, headers=headers)
        except httpx.TransportError as error:
            self.counts["no answer"] += 1
            raise Unavailable(str(error)) from error
        self.counts[method if response.is_success else response.json()["code"]] += 1
        if not response.is_success:
            assert response.status_code in {502, 503, 504}, response.text
            raise Unavailable(response.text, outcome=Outcome(response.json()["outcome"]))
        return response.json()

    def call_after(self, node: str, method: str, session: int, **arguments: Any) -> Any:
        """Pass the session's token, and keep the new one. The session -1 drops its tokens."""
        result, token = self.call(node, method, after=self.tokens.get(session, ""), **arguments)
        if session >= 0:
            self.tokens[session] = token
        return result

    def write(self, node: str, session: int, key: str) -> None:
        value = next(self._values)
        with self.recorder.operation(session, "write", key=key, value=value):
            self.call_after(node, "write", session, key=key, value=value)

    def read(self, node: str, session: int, key: str) -> None:
        with self.recorder.operation(session, "read", key=key) as running:
            running.result = self.call_after(node, "read", session, key=key)

    def change_set(self, node: str, name: str) -> None:
        if self.kept[name] and self._rng.random() < 0.4:
            value = self._rng.choice(sorted(self.kept[name]))
            self.kept[name].remove(value)  # Without an answer, either outcome is right.
            (self.removed if self.call(node, "remove", name=name, value=value) else self.kept)[name].add(
                value
            )
        else:
            self.call(node, "add", name=name, value=(value := next(self._values)))
            self.kept[name].add(value)

    def work(self, steps: int) -> None:
        choice = self._rng.choice
        for _ in range(steps):
            with suppress(Unavailable):
                choice((self.read, self.read, self.write))(choice(NODES), choice(range(4)), choice(KEYS))
            with suppress(Unavailable):
                self.change_set(choice(NODES), choice(SETS))

    def converged(self) -> bool:
        """Return whether all nodes agree, have all acknowledged elements, and none that was removed."""
        time.sleep(0.1)
        with suppress(Unavailable):
            for name in SETS:
                found, *others = {frozenset(self.call(node, "elements", name=name)) for node in NODES}
                if others or self.kept[name] - found or self.removed[name] & found:
                    return False
            for node, session, key in itertools.product(NODES, range(4), KEYS):
                self.read(node, session, key)
            return all(
                len({self.call_after(node, "read", -1, key=key) for node in NODES}) == 1 for key in KEYS
            )
        return False


def test_sessions_hold_and_replicas_converge(lab: Lab) -> None:
    rng = random.Random(SEED)
    with httpx.Client(timeout=60, trust_env=False) as http:
        users = Users(lab, http, rng)
        for _ in range(int(os.environ.get("COTERIE_LAB_ROUNDS", "2"))):
            users.work(20)
            lab.isolate(isolated := rng.choice(NODES))
            users.work(60)
            victim = rng.choice([isolated, rng.choice(NODES)])
            killer = threading.Timer(
                rng.random() / 5, lab.nodes[victim].kill
            )  # While requests are under way.
            killer.start()
            users.work(20)
            killer.join()
            lab.heal()
            lab.run(victim)
        eventually(users.converged, "all replicas agree on what was acknowledged")
        verdict = check(users.recorder.history, "causal")
        print(dict(users.counts))
        assert verdict.ok, verdict.sentence
        assert users.counts["not_here_yet"]
        assert all(users.removed.values())

        # The control: the same checker catches a client that drops its token.
        lab.isolate("a")
        users.write("a", -1, "control")
        users.read("b", -1, "control")
        assert check(users.recorder.history, "causal").anomaly == "read-your-writes"
