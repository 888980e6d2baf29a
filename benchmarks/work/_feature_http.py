"""The caller of `features.py` that sends JSON to the node's gateway, with httpx, one request at a time."""

import os
from functools import partial
from typing import Any

import httpx

from ._feature_protocol import Case, obey
from ._feature_values import Dicts, dicts

_client = httpx.Client(base_url=f"http://{os.environ['FEATURE_HTTP']}", trust_env=False, timeout=60)


def post(path: str, **body: object) -> Any:
    """Return the decoded answer to a request."""
    response = _client.post(path, json=body)
    if response.is_error:
        raise RuntimeError(f"{path} has answered with {response.status_code}: {response.text}")
    return response.json()


def start(workflow: str, **arguments: object) -> str:
    run: str = post(f"/workflows/{workflow}/start", arguments=arguments)["id"]
    return run


def result(workflow: str, run: str) -> object:
    return post(f"/workflows/{workflow}/result", id=run)


def echo(workflow: str, given: object) -> None:
    result(workflow, start(workflow, given=given))


def await_results(count: int) -> None:
    for run in [start("echo_number", number=number) for number in range(count)]:
        result("echo_number", run)


def signal(given: Dicts) -> None:
    run = start("collect", count=len(given))
    for order in given:
        post("/workflows/collect/signal/ordered", id=run, value=order)
    result("collect", run)


def update(given: Dicts) -> None:
    post("/workflows/review/update/revise", id=start("review"), value=given)


def published(count: int) -> str:
    run = start("publish", count=count)
    result("publish", run)
    return run


def fill_cart(count: int) -> str:
    post("/Cart/fill", actor_key=str(count), count=count)
    return str(count)


CASES = {
    "await results": Case(int, await_results),
    "pass dicts": Case(dicts, partial(echo, "echo_dicts")),
    "pass dataclasses": Case(dicts, partial(echo, "echo_orders")),
    "pass pydantic models": Case(dicts, lambda given: echo("echo_report", {"orders": given})),
    "start": Case(dicts, lambda given: start("take_dicts", given=given)),
    "signal a run": Case(dicts, signal),
    "update a run": Case(dicts, update),
    "query a run": Case(published, lambda run: post("/workflows/publish/query/latest", id=run)),
    "call a service": Case(dicts, lambda given: post("/Mirror/echo", given=given)),
    "change an actor": Case(fill_cart, lambda key: post("/Cart/rotate", actor_key=key)),
}

if __name__ == "__main__":
    obey(CASES)
