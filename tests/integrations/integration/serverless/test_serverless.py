"""`app.asgi(member=False)`: a process that may be frozen serves requests, and holds nothing."""

import asyncio
import json
import os
import re
import runpy
import signal
import sys
from base64 import b64decode
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
from lab import servers as lab
from lambda_emulator import ENVIRONMENT, Emulator, until
from requirements import not_tested
from serverless import app, opened, paid

from coterie._core.cluster.membership import MembershipBlock
from coterie._core.node import Node, NodeConfig
from coterie.errors import InvalidConfiguration

pytestmark = pytest.mark.ci

TOKEN = "a-token-of-some-length"
HEADERS = {"host": "shop.example", "content-type": "application/json", "authorization": f"Bearer {TOKEN}"}
GUIDE = Path(__file__).parents[4] / "docs/how-to/integrations/serverless.md"


def copy_from_guide(name: str, folder: Path) -> Path:
    """Write the guide's snippet `name` into `folder`, unchanged, and return its path."""
    [snippet] = re.findall(rf"```python\n(# {re.escape(name)}\n.*?)```", GUIDE.read_text(), re.DOTALL)
    (folder / name).write_text(snippet)
    return folder / name


@pytest.mark.servers("postgres")
async def test_a_serverless_node_serves_calls_and_leaves_other_work_to_members() -> None:
    async with lab.start("postgres") as server:
        config = NodeConfig(engine=server.engine_url, name="sandbox", http="off", gateway={"api_keys": True})
        served, member = (
            app.asgi(config=config, member=False),
            Node(app, NodeConfig(engine=server.engine_url, name="member", http="off")),
        )
        async with (
            served.lifespan(),
            httpx.AsyncClient(transport=httpx.ASGITransport(served), base_url="http://localhost") as client,
        ):
            assert opened[-1] == "sandbox"
            assert (await client.post("/Shop/here", json={})).json() == "sandbox"
            assert (await client.post("/Shop/refund", json={})).status_code == 401
            assert (await client.get("/readyz")).status_code == 200
            assert (await client.get("/console/")).status_code == 404
            await asyncio.create_task(member.start())
            try:
                membership = member.runtime.block(MembershipBlock)
                await until(lambda: membership.members)
                assert [each.name for each in membership.members] == ["member"]
                patient = {"coterie-timeout": "60"}
                places = await client.post("/Shop/places", json={}, headers=patient)
                assert places.json() == ["sandbox", "member"]
                cart = await client.post("/Cart/add", json={"actor_key": "ann"}, headers=patient)
                assert cart.json() == ["member"]
            finally:
                await member.close()


async def test_an_engine_in_the_sandbox_is_refused(tmp_path: Path) -> None:
    with pytest.raises(InvalidConfiguration, match="its own sqlite"):
        async with app.asgi(config=NodeConfig(data=str(tmp_path), http="off"), member=False).lifespan():
            pass


async def pay(emulator: Emulator, hold: Path, key: str) -> dict[str, Any]:
    return await invoke(emulator, "/Shop/pay", {"hold": str(hold)}, HEADERS | {"idempotency-key": key})


async def invoke(
    emulator: Emulator, path: str, arguments: dict[str, str], headers: dict[str, str]
) -> dict[str, Any]:
    """Invoke a sandbox as API Gateway would."""
    event = {
        "version": "2.0",
        "requestContext": {"http": {"method": "POST", "path": path, "sourceIp": "192.0.2.1"}},
        "headers": headers | {"coterie-timeout": "60"},
        "body": json.dumps(arguments),
    }
    async with httpx.AsyncClient(timeout=200) as client:
        return (await client.post(emulator.url, json=event)).json()


@pytest.mark.nightly
@pytest.mark.servers("postgres", "lambda")
async def test_a_payment_counts_once_across_a_freeze_in_the_emulator(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    (hold := tmp_path / "hold").touch()
    copy_from_guide("lambda_function.py", tmp_path)
    (tmp_path / "shop.py").write_text("from serverless import app\n")
    one, other = (Emulator(request) for _ in range(2))
    async with lab.start("postgres") as server, app.connect(server.engine_url):
        options = {
            "handler": "lambda_function.handler",
            "PYTHONPATH": os.pathsep.join([str(tmp_path), ENVIRONMENT["PYTHONPATH"]]),
            "COTERIE_ENGINE": server.engine_url,
            "COTERIE_HTTP_TOKEN": TOKEN,
        }
        async with one.running(**options), other.running(**options):
            first = asyncio.create_task(pay(one, hold, "order-7"))
            await until(lambda: first.done() or Path(f"{hold}.reached").exists())
            assert not first.done(), first.result()
            (sandbox,) = [
                each
                for each in psutil.Process().children(recursive=True)
                if each.status() != psutil.STATUS_ZOMBIE and each.cmdline()[1:3] == ["-m", "awslambdaric"]
            ]
            sandbox.send_signal(signal.SIGSTOP)
            hold.unlink()
            assert (await pay(other, hold, "order-7"))["body"] == "1"
            sandbox.send_signal(signal.SIGCONT)
            late = await first
            assert late["body"] == "1" or json.loads(b64decode(late["body"]))["outcome"] == "unknown"
            assert (await pay(one, hold, "order-7"))["body"] == "1"
            assert (await pay(one, hold, "order-8"))["body"] == "2"
            assert (await invoke(one, "/Shop/starts", {}, HEADERS))["body"] == "1"  # Due to lifespan="off".
        assert await paid.get("all") == 2


@pytest.mark.nightly
@pytest.mark.servers("postgres")
async def test_azure_functions_serve_the_app_through_their_adapter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    try:
        from azure import functions
    except ModuleNotFoundError:
        not_tested("azure-functions is not installed; run pip install azure-functions")

    async with lab.start("postgres") as server:
        monkeypatch.setenv("COTERIE_ENGINE", server.engine_url)
        monkeypatch.setenv("COTERIE_HTTP_TOKEN", TOKEN)
        monkeypatch.setitem(sys.modules, "shop", sys.modules["serverless"])
        function_app = runpy.run_path(str(copy_from_guide("function_app.py", tmp_path)))["function_app"]
        (function,) = function_app.get_functions()
        request = functions.HttpRequest(
            "POST",
            "https://shop.example/Shop/pay",
            headers=HEADERS | {"idempotency-key": "order-7"},
            body=json.dumps({"hold": str(tmp_path / "hold")}).encode(),
        )
        try:
            replies = [await function.get_user_function()(request, None) for _ in range(2)]
        finally:
            await function_app.middleware.notify_shutdown()
            function_app.startup_task_done = False  # Or its destructor would do that again.
    assert [(each.status_code, each.get_body()) for each in replies] == [(200, b"1")] * 2
