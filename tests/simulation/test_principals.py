"""Principals stay apart under faults: through retries, failovers, and runs that other nodes take over."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path

import pytest

from coterie import App, idempotency_key, idempotent, sleep, step
from coterie.access import Principal, Role, acting_as, allow, principal
from coterie.errors import PermissionDenied

app = App("desk")
STAFF = app.grant(Role("staff"), to=["user:ada", "user:bob"])


async def name() -> str:
    return principal().name


@app.workflow(allow=STAFF)
async def later() -> str:
    await sleep(1)
    return await step(name)


@app.service(allow=allow(STAFF))
class Desk:
    @idempotent
    async def who(self) -> str:
        return await name()


desk = app.client(Desk)


@app.workload(clients=3, pause_s=0.5)
async def visit() -> None:
    """All users draw from the same few keys and ids."""
    user, key = random.choice(["ada", "bob", "eve"]), str(random.randrange(20))
    with acting_as(Principal("user", user)), idempotency_key(key):
        try:
            answer = await (desk.who() if random.random() < 0.7 else later.options(id=key).run())
        except PermissionDenied:
            assert user == "eve"
        else:
            assert answer == user != "eve"


@pytest.mark.slow
def test_nobody_gets_the_answer_of_another(tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "coterie",
        "sim",
        __file__,
        "--universes",
        "4",
        "--jobs",
        "1",
        "--shrink",
        "0",
    ]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
