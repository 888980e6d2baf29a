"""Under uvicorn, examples/fastapi_retry.py finishes a failed order without charging again."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

pytestmark = pytest.mark.ci

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.fixture
def client(tmp_path: Path) -> Iterator[httpx.Client]:
    """Serve the example, with its output in `printed`. Requests wait in the socket until it has started."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("COTERIE_")}
    environment["COTERIE_DATA"] = ".coterie"  # The default would leave a link beside the program.
    command = [sys.executable, "-m", "uvicorn", f"--app-dir={EXAMPLES}", "fastapi_retry:api"]
    with socket.create_server(("127.0.0.1", 0)) as listener, (tmp_path / "printed").open("w") as printed:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        server = subprocess.Popen(
            [*command, "--no-access-log", f"--fd={listener.fileno()}"],
            cwd=tmp_path,
            env=environment,
            stdout=printed,
            pass_fds=[listener.fileno()],
        )
    try:
        with httpx.Client(base_url=url, timeout=60, trust_env=False) as connected:
            yield connected
    finally:
        server.kill()
        server.wait()


def wait_until_stopped(client: httpx.Client) -> Any:
    """Return the status of the order once it has ended or is parked."""
    while (run := client.get("/orders/1").json())["status"] in {"queued", "running", "waiting"}:
        time.sleep(0.05)
    return run


def test_a_retry_over_http_does_not_charge_again(client: httpx.Client, tmp_path: Path) -> None:
    printed, charge = tmp_path / "printed", "charged 1000 cents for order 1"
    assert client.get("/orders/1").status_code == 404
    client.put("/orders/1", params={"coupon": "expired"}).raise_for_status()
    client.post("/orders/1/review/approve").raise_for_status()
    run = wait_until_stopped(client)
    assert run["status"] == "failed"
    assert "order 1 has no address" in run["error"]
    assert printed.read_text().splitlines() == [charge]

    client.put("/orders/1/address", json="1 Tea Lane").raise_for_status()
    client.post("/orders/1/retry").raise_for_status()
    assert wait_until_stopped(client)["status"] == "done"
    assert printed.read_text().splitlines() == [charge, "shipped order 1 to 1 Tea Lane"]
