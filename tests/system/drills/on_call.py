"""What the person on call sees of a node: the doctor's findings, and the alerts that its metrics match."""

import re
from pathlib import Path

import yaml

from coterie import Node
from coterie._ops.doctor.checks import Finding
from coterie._ops.doctor.doctor import doctor

ALERTS = Path(__file__).parents[3] / "deploy/monitoring/alerts.yml"
SEVERITIES = {
    urgency[1]: rule["labels"]["severity"]
    for group in yaml.safe_load(ALERTS.read_text())["groups"]
    for rule in group["rules"]
    if (urgency := re.search(r'coterie_findings\{urgency="(\w+)"\}\) > 0', rule["expr"]))
}
"""The severity of the alert for each urgency of a finding. `test_prometheus.py` evaluates the real rules."""
EXPECTED_IN_TESTS = "engine_without_sync"


async def findings(node: Node) -> dict[str, Finding]:
    found = (await doctor(node.runtime)).findings
    return {
        each.check: each for each in found if each.check != EXPECTED_IN_TESTS and each.urgency != "healing"
    }


def samples(node: Node, metric: str) -> dict[tuple[str, ...], float]:
    [family] = [each for each in node._metrics.collect() if each.name == metric]
    return {each.labels: each.value for each in family.samples}


def alerts(node: Node) -> dict[str, str]:
    """Scrape a node, and return the severity of the alert for each check that has findings."""
    return {
        check: SEVERITIES[urgency]
        for (check, urgency), count in samples(node, "coterie_findings").items()
        if count and urgency in SEVERITIES and check != EXPECTED_IN_TESTS
    }
