"""A stream between two apps outlasts a long pause, whichever of them runs the previous release."""

import json
import subprocess
from pathlib import Path

import pytest
from releases import environment, python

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
    command = [
        python(old=old == "provider"),
        "-m",
        "coterie",
        "run",
        "clock.py",
        "--http=127.0.0.1:0",
        "--json",
    ]
    variables = environment("memory:")
    with subprocess.Popen(command, cwd=tmp_path, env=variables, stdout=subprocess.PIPE) as provider:
        try:
            assert provider.stdout is not None
            url = json.loads(provider.stdout.readline())["http"]
            calling = [python(old=old == "caller"), "clock.py", url]
            printed = subprocess.check_output(calling, cwd=tmp_path, env=variables)
        finally:
            provider.kill()
    assert json.loads(printed) == [1, 2]
