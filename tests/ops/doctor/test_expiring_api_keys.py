"""The doctor warns of API keys that callers still use, although they expire soon or have expired."""

import asyncio
import shlex
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from commands import coterie

from coterie import App, Principal
from coterie._core.kernel.runtime import Runtime
from coterie._core.system.clock import SystemClock
from coterie._ops.doctor import Finding
from coterie._ops.doctor.doctor import doctor
from coterie._ops.http.api_keys import ApiKeys
from coterie.errors import PermissionDenied

app = App("clearing")
BANK = Principal("app", "northbank")
HOUR_S = 3600
DAY_S = 24 * HOUR_S

PROGRAM = """
from coterie import App
from coterie.access import Role, grant

app = App("clearing")
grant(app, Role("member"), to="user:ada")
grant(app, Role("auditor"), to="user:ada")
"""


class Keys:
    """The keys of an app. `skipped_s` is how far its clock is ahead."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.stored = ApiKeys(self._runtime)
        self.skipped_s = 0.0

    async def used(self, days: float, who: Principal = BANK) -> str:
        self.skipped_s += 1
        key = await self.stored.create(who, days * DAY_S)
        await self.stored.verify(key)
        return key

    async def findings(self) -> list[Finding]:
        report = await doctor(self._runtime)
        return [each for each in report.findings if each.check == "api_key_expires"]


@pytest.fixture
async def keys(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Keys]:
    async with app.connect("memory:") as connection:
        keys = Keys(connection.runtime)
        start = connection.runtime.ports.clock.time()
        monkeypatch.setattr(SystemClock, "time", lambda _: start + keys.skipped_s)
        yield keys


async def test_a_key_is_reported_if_it_is_in_use_and_expires_within_two_weeks(keys: Keys) -> None:
    await keys.stored.create(Principal("app", "unused"), DAY_S)
    key = await keys.used(days=15)
    assert await keys.findings() == []

    keys.skipped_s += 2 * DAY_S
    [found] = await keys.findings()
    assert f"{key.split('_')[1]} of app:northbank is in use, and expires in" in found.summary

    keys.skipped_s += 6 * DAY_S
    assert await keys.findings() == []


async def test_an_expired_key_is_reported_while_a_caller_sends_it(keys: Keys) -> None:
    key = await keys.used(days=1)
    keys.skipped_s += 30 * DAY_S
    with pytest.raises(PermissionDenied, match="unknown"):
        await keys.stored.verify(key[:-64] + "0" * 64)
    assert await keys.findings() == []

    with pytest.raises(PermissionDenied, match="expired"):
        await keys.stored.verify(key)
    [found] = await keys.findings()
    assert "a caller still sends it" in found.summary

    await keys.used(days=90)
    assert await keys.findings() == []


async def test_a_rotation_ends_the_warning_once_the_old_key_is_out_of_use(keys: Keys) -> None:
    old = await keys.used(days=5)
    await keys.used(days=90, who=Principal("service", "northbank"))
    new = await keys.stored.create(BANK, 90 * DAY_S)
    assert len(await keys.findings()) == 1

    for key in (old, new, old, new):
        keys.skipped_s += 0.6 * HOUR_S if key == new else 1.1 * HOUR_S
        await keys.stored.verify(key)
        assert len(await keys.findings()) == 1

    keys.skipped_s += 2 * HOUR_S
    assert await keys.findings() == []


async def test_a_key_that_an_edge_renews_is_not_reported(keys: Keys) -> None:
    key = await keys.used(days=5)
    keys.skipped_s += DAY_S
    await keys.stored.renew(keys.stored.place(await keys.stored.verify(key)))
    assert await keys.findings() == []


@pytest.mark.parametrize("name", ["app:northbank", "reports"])
def test_the_suggested_command_keeps_the_kind_and_the_roles(tmp_path: Path, name: str) -> None:
    (tmp_path / "clearing.py").write_text(PROGRAM)
    engine = f"sqlite:///{tmp_path}/clearing.db"

    def run(command: str) -> Any:
        words = shlex.split(command.replace("TARGET", "clearing.py"))
        return coterie(*words[1:], "--engine", engine, "--json", cwd=tmp_path).json

    async def use(key: str) -> None:
        async with app.connect(engine) as connection:
            await ApiKeys(connection.runtime).verify(key)

    created = run(f"coterie security api-keys create TARGET {name} --days 1 --role member --role auditor")
    asyncio.run(use(created["key"]))
    [found] = [each for each in run("coterie doctor TARGET")["findings"] if each["area"] == "security"]
    run(found["command"])
    old, new = run("coterie security api-keys list TARGET")
    assert (new["kind"], new["name"], new["roles"]) == (old["kind"], old["name"], ["member", "auditor"])
