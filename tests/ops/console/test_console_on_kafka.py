"""The dead letters of two groups that consume a topic on Kafka, in Chromium."""

import json
import re
from contextlib import closing
from pathlib import Path

import lab
import pytest
import servers
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from console_lab import (
    MARKUP,
    PATIENCE_S,
    act,
    button,
    check_accessible,
    chromium,
    fact,
    panel,
    row,
    running_shop,
    strict_page,
    wait_until,
)
from playwright.sync_api import expect

pytestmark = [pytest.mark.nightly, pytest.mark.servers("browser", "kafka")]

SHOP = """
from pathlib import Path

from coterie import App, Retry
from coterie.events import Topic

app = App("shop")
orders = Topic(app, "orders", int, at={url!r})

def subscribe(group: str) -> None:
    @orders.subscribe(group=group, retry=Retry(attempts=1))
    async def handle(order: int) -> None:
        if not Path("mended").exists():
            raise KeyError("vat")
        with Path("mended").open("a") as handled:
            handled.write(f"{{group}}:{{order}}\\n")

subscribe("billing")
subscribe("mail")
"""


class Orders:
    """A topic with one partition, as its owner uses it with a plain client."""

    def __init__(self, cluster: lab.Cluster) -> None:
        self._name = servers.fresh_name("shop.orders")
        self.url = f"{cluster.url}/{self._name}"
        self._options = {"bootstrap.servers": str(cluster.addresses[0]), "log_level": 2}
        admin = AdminClient(self._options)
        admin.create_topics([NewTopic(self._name, 1, 1)])[self._name].result(PATIENCE_S)
        wait_until(lambda: self._name in admin.list_topics().topics)

    def send(self, key: str, value: object) -> None:
        producer = Producer(self._options)
        producer.produce(self._name, key=key, value=json.dumps(value))
        assert not producer.flush(PATIENCE_S)

    def count(self) -> int:
        with closing(Consumer({**self._options, "group.id": "owner"})) as consumer:
            return consumer.get_watermark_offsets(TopicPartition(self._name, 0), PATIENCE_S)[1]


@pytest.fixture
def orders() -> Orders:
    return Orders(servers.shared("kafka"))


def test_only_the_dead_letters_that_were_confirmed_are_replayed_or_dropped(
    orders: Orders, tmp_path: Path
) -> None:
    def stored() -> list[str]:
        letters = json.loads(shop.shell("coterie topics dead-letters show shop.py orders --json"))
        return sorted(f"{each['group']}:{each['key']}" for each in letters["dead_letters"])

    def handled() -> list[str]:
        return sorted((tmp_path / "mended").read_text().split())

    (tmp_path / "shop.py").write_text(SHOP.format(url=orders.url))
    orders.send("tea", 1)
    with running_shop(tmp_path, 1) as shop, chromium() as browser, strict_page(browser, shop) as page:
        page.goto("#topics")
        letters, dialog = panel(page, "Dead letters"), page.get_by_role("dialog")
        expect(fact(page, "Dead letters")).to_have_text("2")
        for group in "billing", "mail":
            row(letters, group).get_by_role("link").click()
            expect(fact(panel(page, "Event tea"), "Group")).to_have_text(group)
        check_accessible(page)
        act(panel(page, "Event tea"), "Drop")
        assert stored() == ["billing:tea"]

        button(letters, "Replay all").click()
        expect(dialog).to_contain_text("1 in all.")
        orders.send("cup", 2)
        wait_until(lambda: len(stored()) == 3)
        (tmp_path / "mended").touch()
        button(dialog, "Replay all").click()
        expect(dialog).to_be_hidden()
        assert (wait_until(handled), stored()) == (["billing:1"], ["billing:cup", "mail:cup"])
        row(letters, re.compile(r"cup\s*mail")).get_by_role("link").click()
        act(panel(page, "Event cup"), "Replay")
        wait_until(lambda: len(handled()) == 2)
        assert (handled(), stored()) == (["billing:1", "mail:2"], ["billing:cup"])
        act(letters, "Replay all")
        wait_until(lambda: len(handled()) == 3)
        assert (stored(), handled()) == ([], ["billing:1", "billing:2", "mail:2"])

        orders.send("pot", MARKUP)
        row(letters, re.compile(r"pot\s*mail")).get_by_role("link").click()
        expect(panel(page, "Event pot")).to_contain_text("Cannot be decoded")
        expect(panel(page, "Event pot")).to_contain_text(MARKUP)
        expect(fact(page, "Dead letters")).to_have_text("2")
        button(letters, "Drop all").click()
        expect(dialog).to_contain_text("2 in all.")
        orders.send("jug", MARKUP)
        wait_until(lambda: len(stored()) == 4)
        button(dialog, "Drop all").click()
        expect(dialog).to_be_hidden()
        assert stored() == ["billing:jug", "mail:jug"]
        act(letters, "Drop all")
        expect(fact(page, "Dead letters")).to_have_text("0")
        assert (stored(), len(handled())) == ([], 3)
    assert orders.count() == 4, "a replay has written to Kafka"
