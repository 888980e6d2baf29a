"""Writes the Grafana dashboards in this folder. Run it after a change; a test checks that you did."""

import json
import re
from pathlib import Path
from typing import Any

Panel = dict[str, Any]

SOURCE = {"type": "prometheus", "uid": "${datasource}"}


def series(metric: str, *matchers: str) -> str:
    """Select a metric on the chosen nodes."""
    return metric + "{" + ", ".join(('job="$job"', 'instance=~"$instance"', *matchers)) + "}"


def rate(metric: str, by: str = "", *matchers: str) -> str:
    """Return the rate of a counter."""
    return f"sum by ({by}) (rate({series(metric, *matchers)}[$__rate_interval]))"


def level(how: str, metric: str, by: str = "") -> str:
    """Return the sum or the maximum of a gauge."""
    return f"{how} by ({by}) ({series(metric)})"


def quantile(share: float, metric: str, by: str) -> str:
    """Return a quantile of a histogram."""
    return f"histogram_quantile({share}, {rate(f'{metric}_bucket', f'le, {by}')})"


def chart(title: str, unit: str, query: str) -> Panel:
    """Return a chart with a line for each group of the query."""
    labels = re.findall(r"\w+", re.findall(r"by \((?:le, )?(.*?)\)", query)[0])
    legend = " ".join("{{" + label + "}}" for label in labels)
    return {
        "type": "timeseries",
        "title": title,
        "datasource": SOURCE,
        "targets": [{"refId": "A", "expr": query, "legendFormat": legend}],
        "fieldConfig": {"defaults": {"unit": unit, "min": 0}, "overrides": []},
    }


def stat(title: str, unit: str, query: str, red_from: float | None = None) -> Panel:
    """Return a single figure, which turns red at a threshold."""
    panel = chart(title, unit, query) | {"type": "stat"}
    steps: list[Panel] = [{"color": "green", "value": None}]
    if red_from is not None:
        steps.append({"color": "red", "value": red_from})
    panel["fieldConfig"]["defaults"]["thresholds"] = {"mode": "absolute", "steps": steps}
    return panel


def red(plural: str, singular: str, by: str) -> list[Panel]:
    """Return the rate, errors and duration of one kind of work."""
    total, duration = rate(f"coterie_{plural}_total", by), f"coterie_{singular}_duration_seconds"
    return [
        chart("Rate", "ops", total),
        chart("Errors", "percentunit", f"{rate(f'coterie_{singular}_errors_total', by)} / {total}"),
        chart("Median duration", "s", quantile(0.5, duration, by)),
        chart("99th percentile", "s", quantile(0.99, duration, by)),
    ]


WORK = {
    "At a glance": [
        stat("Ready nodes", "short", level("sum", "coterie_node_ready")),
        stat("Calls", "ops", rate("coterie_calls_total")),
        stat(
            "Errors",
            "percentunit",
            f"{rate('coterie_call_errors_total')} / {rate('coterie_calls_total')}",
            0.001,
        ),
        stat("Longest lag", "s", level("max", "coterie_group_lag_seconds"), 300),
        stat("Parked runs", "short", level("max", "coterie_workflows_parked"), 1),
        stat("Suspected nodes", "short", level("max", "coterie_detection_suspects"), 1),
    ],
    "Services": red("calls", "call", "method"),
    "Failures of calls": [
        chart("By code, with declared errors", "ops", rate("coterie_calls_failed_total", "method, code")),
        chart("Retries, breakers and shedding", "ops", rate("coterie_policy_events_total", "name, event")),
        chart("HTTP responses", "reqps", rate("coterie_http_requests_total", "status")),
    ],
    "Publishing": red("publishes", "publish", "topic"),
    "Consumer groups": red("deliveries", "delivery", "group, topic"),
    "Consumer lag": [
        chart("Unhandled events", "short", level("sum", "coterie_group_lag_events", "group, topic")),
        chart("Age of the oldest", "s", level("max", "coterie_group_lag_seconds", "group, topic")),
        chart(
            "Dead or lost events", "ops", rate("coterie_events_total", "group, event", 'event=~"dead|lost"')
        ),
    ],
    "Workflows": red("workflows", "workflow", "workflow"),
    "Workflow runs": [
        chart("Active", "short", level("sum", "coterie_workflow_runs", "instance")),
        chart("Queued", "short", level("max", "coterie_workflows_queued", "queue")),
        chart("Starts, takeovers and ends", "ops", rate("coterie_workflow_events_total", "event")),
    ],
}
NODES = {
    "Load": [
        chart("Calls", "ops", rate("coterie_calls_total", "instance")),
        chart("Loop lag, 99th percentile", "s", quantile(0.99, "coterie_loop_lag_seconds", "instance")),
        chart("Queues and pools", "percentunit", level("max", "coterie_saturation_ratio", "queue, name")),
    ],
    "Process": [
        chart("CPU", "percentunit", rate("process_cpu_seconds_total", "instance")),
        chart("Memory", "bytes", level("max", "process_resident_memory_bytes", "instance")),
        chart("Open files", "short", level("max", "process_open_fds", "instance")),
        chart("Tasks", "short", level("max", "coterie_loop_tasks", "instance")),
    ],
    "Calls between nodes, by callee": [
        chart("Rate", "ops", calls := rate("coterie_peer_calls_total", "peer")),
        chart("Errors", "percentunit", f"{rate('coterie_peer_errors_total', 'peer')} / {calls}"),
        chart("Mean duration", "s", f"{rate('coterie_peer_duration_seconds_sum', 'peer')} / {calls}"),
    ],
    "Membership": [
        chart("Members seen", "short", level("max", "coterie_members", "instance")),
        chart("Suspects", "short", level("max", "coterie_detection_suspects", "instance")),
        chart("Leases lost", "ops", rate("coterie_member_leases_lost_total", "instance")),
        chart("Versions", "short", level("sum", "coterie_node_info", "version")),
    ],
    "Eventual and causal maps": [
        chart("Longest wait for the engine", "s", level("max", "coterie_replication_lag_seconds", "map")),
        chart("Undelivered", "short", level("max", "coterie_replication_undelivered_changes", "map")),
        chart("Writes", "ops", rate("coterie_replication_updates_total", "instance")),
        chart("Causal operations in trouble", "ops", rate("coterie_replication_events_total", "event")),
    ],
}


def dashboard(name: str, title: str, rows: dict[str, list[Panel]]) -> str:
    """Lay the rows out on Grafana's grid of 24 columns, and return the JSON."""
    panels: list[Panel] = []
    y = 0
    for heading, row in rows.items():
        panels.append({"type": "row", "title": heading, "gridPos": {"x": 0, "y": y, "w": 24, "h": 1}})
        w, h = 24 // len(row), 4 if row[0]["type"] == "stat" else 8
        panels += [
            each | {"gridPos": {"x": at * w, "y": y + 1, "w": w, "h": h}} for at, each in enumerate(row)
        ]
        y += 1 + h
    query = {"type": "query", "datasource": SOURCE, "refresh": 2, "sort": 1}
    many = {"multi": True, "includeAll": True, "allValue": ".*"}
    variables = [
        {"name": "datasource", "type": "datasource", "query": "prometheus"},
        {"name": "job", "query": "label_values(coterie_node_info, job)", **query},
        {
            "name": "instance",
            "query": 'label_values(coterie_node_info{job="$job"}, instance)',
            **query,
            **many,
        },
    ]
    head = {
        "uid": f"coterie-{name}",
        "title": f"Coterie / {title}",
        "tags": ["coterie"],
        "schemaVersion": 39,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "links": [{"type": "dashboards", "tags": ["coterie"], "includeVars": True, "keepTime": True}],
        "templating": {"list": variables},
    }
    # One panel per line keeps diffs short.
    lines = ",\n".join(f"    {json.dumps({'id': id_, **each})}" for id_, each in enumerate(panels, 1))
    return json.dumps(head | {"panels": "PANELS"}, indent=2).replace('"PANELS"', f"[\n{lines}\n  ]") + "\n"


FILES = {
    "grafana-work.json": dashboard("work", "Services, topics and workflows", WORK),
    "grafana-nodes.json": dashboard("nodes", "Nodes", NODES),
}

if __name__ == "__main__":
    for file, text in FILES.items():
        Path(__file__).with_name(file).write_text(text)
