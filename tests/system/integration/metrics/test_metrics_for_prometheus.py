"""`/metrics`, the alert rules and the dashboards, checked by promtool and against a real node."""

import asyncio
import json
import re
import runpy
import subprocess
from collections import defaultdict
from pathlib import Path

import httpx
import pytest
import sqlalchemy as sa
import yaml
from measured_shop import Shop, app, running, until, value, work
from prometheus_client.openmetrics.parser import text_string_to_metric_families
from requirements import program

from coterie import App, services
from coterie.replicated import EventualMap, PNCounter
from coterie.two_phase import Database

pytestmark = pytest.mark.ci

ROOT = Path(__file__).parents[4]
FOLDER = ROOT / "deploy/monitoring"
RULES = [
    rule for group in yaml.safe_load((FOLDER / "alerts.yml").read_text())["groups"] for rule in group["rules"]
]
DASHBOARDS = {path.name: path.read_text() for path in FOLDER.glob("*.json")}
QUERIES = [
    target["expr"].replace("$__rate_interval", "1m")
    for text in DASHBOARDS.values()
    for panel in json.loads(text)["panels"]
    for target in panel.get("targets", ())
]


def promtool(*arguments: str, given: str = "") -> None:
    done = subprocess.run(
        [program("promtool"), *arguments],
        input=given,
        cwd=FOLDER,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


async def scrape(folder: Path) -> list[tuple[str, str]]:
    front = App("shop")
    client = services.client(front, Shop)
    EventualMap(front, "likes", PNCounter)
    Database(front, "books", "postgres://127.0.0.1:1/books")
    engine = sa.create_engine(f"sqlite:///{folder}/own.db", poolclass=sa.NullPool)
    metadata = sa.MetaData()
    front.sqlalchemy(engine, metadata)
    metadata.create_all(engine)
    async with running(folder, app) as node, httpx.AsyncClient(timeout=None) as http:
        await work()
        await http.post(f"{node.http_address}/Shop/buy", json={"amount": 1})
        await until(lambda: value(node, "saturation_ratio", "workflow_queue", "mails") is not None)
        await until(lambda: value(node, "group_lag_events", "shipping", "orders", "0") is not None)
        await until(lambda: value(node, "loop_lag_seconds"))
        assert value(node, "workflows_parked") == 1
        async with running(folder, front, name="b") as caller:
            await until(lambda: value(caller, "outbox_age_seconds", "shop/main") is not None)
            calls = [asyncio.create_task(client.hang()) for _ in range(3)]
            await until(lambda: value(node, "policy_events_total", "Shop.hang", "shed"))
            for call in calls:
                call.cancel()
            await asyncio.gather(*calls, return_exceptions=True)
            accept = {"accept": "application/openmetrics-text; version=1.0.0"}
            urls = [f"{each.http_address}/metrics" for each in (node, caller)]
            return [((await http.get(url)).text, (await http.get(url, headers=accept)).text) for url in urls]


@pytest.fixture(scope="module")
def scrapes(tmp_path_factory: pytest.TempPathFactory) -> list[tuple[str, str]]:
    """The classic text and the OpenMetrics of two nodes."""
    return asyncio.run(scrape(tmp_path_factory.mktemp("metrics")))


@pytest.fixture
def samples(scrapes: list[tuple[str, str]]) -> list:
    """What the strict parser of OpenMetrics reads."""
    return [
        each
        for _, text in scrapes
        for family in text_string_to_metric_families(text)
        for each in family.samples
    ]


@pytest.mark.nightly
def test_promtool_accepts_a_scrape(scrapes: list[tuple[str, str]]) -> None:
    for text, _ in scrapes:
        promtool("check", "metrics", given=text)


def test_the_docs_list_every_metric_and_queue(scrapes: list[tuple[str, str]]) -> None:
    page, text = (ROOT / "docs/reference/metrics.md").read_text(), "".join(text for text, _ in scrapes)
    metrics = re.findall(r"# TYPE (?!coterie_engine_)(\w+) (\w+)", text)
    assert not [name for name, kind in metrics if f"| `{name}` | {kind} |" not in page]
    assert not [each for each in re.findall(r'ratio\{.*queue="(\w+)"', text) if f"`{each}`" not in page]


def test_every_query_names_metrics_and_labels_that_nodes_expose(samples: list) -> None:
    exposed = defaultdict(list)
    for each in samples:
        exposed[each.name].append({"job": "$job", "instance": "", **each.labels})
    for query in (*QUERIES, *(rule["expr"] for rule in RULES)):
        recorded = set(re.findall(r"\w+:\w+:\w+", query))
        selectors = re.findall(r"(?<!:)\b((?:coterie|process)_\w+)(\{.*?\})?", query)
        assert recorded or selectors, query
        assert recorded <= {rule.get("record") for rule in RULES}, query
        grouped = re.findall(r"\w+", " ".join(re.findall(r"by \((.*?)\)", query)))
        for name, matchers in selectors:
            used = {*grouped, *re.findall(r"(\w+)[=!]", matchers)}
            equal = set(re.findall(r'(\w+)="(.*?)"', matchers))
            assert any(used <= each.keys() and equal <= each.items() for each in exposed[name]), query


@pytest.mark.nightly
def test_every_alert_fires_in_a_unit_test() -> None:
    tested = re.findall(r'alertname="(\w+)"', (FOLDER / "alerts.test.yml").read_text())
    assert set(tested) == {rule["alert"] for rule in RULES if "alert" in rule}
    promtool("check", "config", "prometheus.yml")
    promtool("test", "rules", "alerts.test.yml")


@pytest.mark.nightly
def test_the_dashboards_are_up_to_date_and_promtool_parses_their_queries(tmp_path: Path) -> None:
    assert runpy.run_path(str(FOLDER / "dashboards.py"))["FILES"] == DASHBOARDS
    rules = [{"record": f"panel_{number}", "expr": query} for number, query in enumerate(QUERIES)]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", str(tmp_path / "rules.yml"))
