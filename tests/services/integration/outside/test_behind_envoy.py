"""A real Envoy as in deploy/, informed by `coterie services endpoints`. Clients never retry."""

from __future__ import annotations

import signal
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import httpx
import pytest
from outside_site import Site, wait_listed
from process_harness import PATIENCE_S, eventually

pytestmark = pytest.mark.exhaustive

GRPC = ("--grpc", "127.0.0.1:0")
SAFE = "connect-failure,refused-stream,reset-before-request,retriable-headers"


class Front:
    """A client of Envoy."""

    def __init__(self, site: Site, changes: dict[str, str] | None = None) -> None:
        url, headers = f"http://{site.envoy(changes=changes)}/Shop/", {"Coterie-Timeout": "60"}
        client = httpx.Client(base_url=url, headers=headers, timeout=PATIENCE_S, trust_env=False)
        self._client = site.stack.enter_context(client)

    def call(self, method: str, key: str = "", **arguments: Any) -> httpx.Response:
        return self._client.post(method, json=arguments, headers={"Idempotency-Key": key} if key else {})

    def answers(self, count: int) -> Counter[str]:
        """Return how many of so many requests each node has answered."""
        return Counter(self.call("where").raise_for_status().json() for _ in range(count))


def three_nodes(site: Site, changes: dict[str, str] | None = None) -> Front:
    for name in "abc":
        site.node(name)
    wait_listed(site.watch(), *"abc")
    return Front(site, changes)


def restart_all(site: Site, ask: Callable[[], tuple[str, bytes]], *options: str) -> set[str]:
    """Replace each node while eight clients `ask` for a status and a node's name; return the statuses."""
    done, answered = threading.Event(), set[bytes]()

    def client() -> Counter[str]:
        statuses: Counter[str] = Counter()
        while not done.is_set():
            status, name = ask()
            statuses[status] += 1
            answered.add(name)
        return statuses

    with ThreadPoolExecutor(8) as pool:
        clients = [pool.submit(client) for _ in range(8)]
        try:
            for old, new in zip("abc", "xyz", strict=True):
                site.nodes[old].signal(signal.SIGTERM)
                assert site.nodes[old].wait() == 0
                site.node(new, *options)  # On another port, so Envoy must have read the file again.
                eventually(lambda new=new: new.encode() in answered, "the new node gets requests")
        finally:
            done.set()
    statuses = sum((each.result() for each in clients), Counter[str]())
    print(statuses)
    return set(statuses)


def test_a_rolling_restart_fails_no_request(site: Site) -> None:
    front = three_nodes(site)

    def ask() -> tuple[str, bytes]:
        reply = front.call("where", seconds=0.05)
        return reply.reason_phrase, reply.content.strip(b'"')

    assert restart_all(site, ask) == {"OK"}


def test_a_rolling_restart_fails_no_call_over_grpc(site: Site) -> None:
    for name in "abc":
        site.node(name, *GRPC)
    wait_listed(site.watch("--grpc", to="shop-grpc.json"), *"abc")
    options = [("grpc.enable_retries", 0), ("grpc.enable_http_proxy", 0)]
    channel = site.stack.enter_context(grpc.insecure_channel(site.envoy("envoy-grpc.yaml"), options))
    where = channel.unary_unary("/shop.Shop/Where")

    def ask() -> tuple[str, bytes]:
        try:
            return "OK", where(b"", timeout=60)[-1:]  # The name is the last byte of the message.
        except grpc.RpcError as error:
            return f"{error.code()}: {error.details()}", b""

    assert restart_all(site, ask, *GRPC) == {"OK"}


def test_a_canary_gets_its_share_wherever_it_stands(site: Site) -> None:
    site.node("old-1", "--release", "1.4", "--zone", "b")
    site.node("old-2", "--release", "1.4", "--zone", "b")
    site.node("new", "--release", "1.5", "--zone", "a")
    wait_listed(site.watch("--zone", "a", "--share", "1.4=90", "--share", "1.5=10"), "old-1", "old-2", "new")
    answers = Front(site).answers(500)
    print(answers)
    assert 40 <= answers["new"] <= 60


def test_requests_stay_in_the_zone_as_long_as_it_has_a_node(site: Site) -> None:
    site.node("near", "--zone", "a")
    site.node("far-1", "--zone", "b")
    site.node("far-2", "--zone", "c")
    watcher = site.watch("--zone", "a")
    wait_listed(watcher, "near", "far-1", "far-2")
    front = Front(site)
    assert front.answers(150) == {"near": 150}
    site.nodes["near"].signal(signal.SIGTERM)
    wait_listed(watcher, "far-1", "far-2")
    assert set(front.answers(150)) == {"far-1", "far-2"}


def test_envoy_may_start_before_the_nodes(site: Site) -> None:
    wait_listed(site.watch())
    front = Front(site)
    assert front.call("where").status_code == 503
    site.node("first")
    eventually(lambda: front.call("where").is_success, "the node gets requests")


@pytest.mark.parametrize(
    ("method", "key", "status"), [("pay", "order-7", 200), ("pay", "", 503), ("tip", "order-7", 503)]
)
def test_a_payment_takes_effect_once_if_its_node_dies(site: Site, method: str, key: str, status: int) -> None:
    front = three_nodes(site)
    (site.folder / "doom").touch()
    reply = front.call(method, key, cents=100)
    assert not (site.folder / "doom").exists()
    assert reply.status_code == status
    assert (reply.json()["total"] == 100) if reply.is_success else ("retry-after" not in reply.headers)
    assert [front.call("total").json() for _ in range(6)] == [100] * 6  # Some of these find the dead node.


def test_with_envoy_retries_on_5xx_a_payment_takes_effect_twice(site: Site) -> None:
    front = three_nodes(site, {SAFE: "5xx"})
    (site.folder / "doom").touch()
    assert front.call("pay", cents=100).json()["total"] == 200
