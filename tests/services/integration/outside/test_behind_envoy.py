"""A real Envoy as in deploy/, which finds the nodes by DNS. Clients never retry."""

import signal
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import httpx
import pytest
from outside_site import Site
from process_harness import PATIENCE_S, eventually

pytestmark = pytest.mark.nightly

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
        site.replica(name)
    return Front(site, changes)


def restart_all(site: Site, ask: Callable[[], tuple[str, bytes]], *, grpc: bool = False) -> set[str]:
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
                del site.dns.records["shop"][0]
                site.replica(new, grpc=grpc)  # At another address, so Envoy must look up the name again.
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
        site.replica(name, grpc=True)
    options = [("grpc.enable_retries", 0), ("grpc.enable_http_proxy", 0)]
    channel = site.stack.enter_context(grpc.insecure_channel(site.envoy("envoy-grpc.yaml"), options))
    where = channel.unary_unary("/shop.Shop/Where")

    def ask() -> tuple[str, bytes]:
        try:
            return "OK", where(b"", timeout=60)[-1:]  # The name is the last byte of the message.
        except grpc.RpcError as error:
            return f"{error.code()}: {error.details()}", b""

    assert restart_all(site, ask, grpc=True) == {"OK"}


def test_a_canary_gets_its_share(site: Site) -> None:
    site.replica("old-1")
    site.replica("old-2")
    site.replica("new", under="shop-canary")
    answers = Front(site, {"weight: 100}": "weight: 90}", "weight: 0}": "weight: 10}"}).answers(1000)
    print(answers)
    assert answers.keys() == {"old-1", "old-2", "new"}
    assert 55 <= answers["new"] <= 150  # Envoy chooses at random. This allows five standard deviations.


def test_a_canary_gets_nothing_until_it_has_a_weight(site: Site) -> None:
    site.replica("old")
    site.replica("new", under="shop-canary")
    assert Front(site).answers(300) == {"old": 300}


def test_a_healthy_node_keeps_getting_requests_if_its_name_vanishes(site: Site) -> None:
    site.replica("only")
    front = Front(site)
    site.dns.records.clear()
    eventually(lambda: site.dns.unknown.count("shop") > 2, "Envoy has looked up the name twice")
    assert front.answers(20) == {"only": 20}


def test_envoy_may_start_before_the_nodes(site: Site) -> None:
    front = Front(site)
    assert front.call("where").status_code == 503
    site.replica("first")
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
