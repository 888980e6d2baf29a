"""Rolling upgrades: hosts begin with an old version of the program and are restarted with the new one."""

import asyncio

from ..stage import Stage

_LEAVE_S = 10.0
"""How long a node may take to finish its calls. Then it is killed."""
_ROLLBACK_PROBABILITY = 0.3
"""Which share of the upgraded nodes go back to the old version, to be upgraded a second time."""


def begin_with_old(stage: Stage, clients: list[str]) -> None:
    """In an upgrade test, make all nodes and half of the clients import the old version of the program."""
    old = stage.trial.old
    if old:
        for name in (*stage.world.members.first, *clients[1::2]):  # type: ignore[union-attr]
            stage.world.add_host(name).path = old


async def upgrade(stage: Stage) -> None:
    """Restart the nodes one by one with the new version. Some are rolled back and upgraded again."""
    trial = stage.trial
    draw = stage.world.tape._stream("upgrade")
    members = stage.world.members
    assert members is not None  # noqa: S101 - the scenario has made them
    steps: list[tuple[str, tuple[str, ...]]] = []
    for name in members.first:
        steps.append((name, ()))
        if draw.chance(_ROLLBACK_PROBABILITY):
            steps += [(name, trial.old), (name, ())]
    for name, path in steps:
        await asyncio.sleep(trial.duration_s / (len(steps) + 1) * 0.8)
        host = stage.world.host(name)
        members.leave(name)
        for _ in range(int(_LEAVE_S / 0.1)):
            if not host.running:
                break
            await asyncio.sleep(0.1)
        host.path = path
        stage.world.note("version", name, version="old" if path else "new")
        members.rejoin(name)
