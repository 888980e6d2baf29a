"""Principals stay apart under faults: through retries, failovers, and runs that other nodes take over."""

import random
import subprocess
import sys
from pathlib import Path

import pytest

from coterie import App, Principal, acting_as, principal, sleep, step
from coterie.access import Role, allow, grant, restrict
from coterie.errors import PermissionDenied
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing import Simulation

pytestmark = pytest.mark.nightly

app = App("desk")
simulation = Simulation(app)
STAFF = grant(app, Role("staff"), to=["user:ada", "user:bob"])


async def name() -> str:
    return principal().name


@restrict(app, start=STAFF)
@app.workflow
async def later() -> str:
    await sleep(1)
    return await step(name)


@service(app, allow=allow(STAFF))
class Desk:
    @idempotent
    async def who(self) -> str:
        return await name()


desk = client(app, Desk)


@simulation.workload(clients=3, pause_s=0.5)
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


def test_no_principal_gets_the_response_of_another(tmp_path: Path) -> None:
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
