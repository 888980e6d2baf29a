"""A stream between two apps outlasts a long pause, although release 0.4 knows no heartbeats."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from previous_release import environment

pytestmark = pytest.mark.nightly

PROGRAM = """
import asyncio, sys
from collections.abc import AsyncIterator
from coterie import App
from coterie.services import client, service

class Ticker:
    async def count(self) -> AsyncIterator[int]:
        yield 1
        await asyncio.sleep(35)
        yield 2

async def main():
    caller = App("web")
    ticker = client(caller, Ticker, app="clock", at=sys.argv[1])
    async with caller.connect():
        print([number async for number in ticker.count()])

if __name__ == "__main__":
    asyncio.run(main())
else:
    app = App("clock")
    service(app)(Ticker)
"""


@pytest.mark.parametrize("old", ["provider", "caller"])
def test_a_pause_ends_no_stream(old: str, tmp_path: Path) -> None:
    (tmp_path / "clock.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "coterie", "run", "clock.py", "--http=127.0.0.1:0", "--json"]
    variables = environment("memory:", old=old == "provider")
    with subprocess.Popen(command, cwd=tmp_path, env=variables, stdout=subprocess.PIPE) as provider:
        try:
            assert provider.stdout is not None
            url = json.loads(provider.stdout.readline())["http"]
            variables = environment("memory:", old=old == "caller")
            printed = subprocess.check_output([sys.executable, "clock.py", url], cwd=tmp_path, env=variables)
        finally:
            provider.kill()
    assert json.loads(printed) == [1, 2]
