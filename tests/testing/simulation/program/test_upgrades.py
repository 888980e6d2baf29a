"""Simulated upgrades: what is compatible keeps its promises, and each broken upgrade is found."""

import sys
from pathlib import Path
from typing import Any

import pytest
from seeds import few_or_all, nightly

from coterie.testing.cli.check import old_program
from coterie.testing.simulation import Edits, Verdict
from coterie.testing.simulation.program import Campaign, Trial

pytestmark = pytest.mark.nightly

ROOT = Path(__file__).parents[4]
BROKEN = ROOT / "tests" / "examples" / "broken_upgrades"
SOUND = ROOT / "tests" / "examples" / "upgrades"


def upgraded(module: str, new: Path, old: tuple[str, ...], universes: int, **options: Any) -> Campaign:
    trial = Trial(app=f"{module}:app", checks="lab.judges", old=old, **options)
    campaign = Campaign(trial, path=(str(new), *sys.path), seeds=range(universes), jobs=2)
    for _ in campaign.run():
        pass
    return campaign


@pytest.fixture
def new_shop(tmp_path: Path) -> Path:
    """The folder of a new version of the example shop: an order may be a gift and can be looked up."""
    text = (ROOT / "examples" / "shop.py").read_text()
    find = "    async def find(self, id: str) -> Order | None:\n        return await sales.get(id)\n\n"
    receipt = '            assert receipt == f"receipt-{order.id}"\n'
    for old, new in (
        ("    amount: int\n\n", "    amount: int\n    gift: bool = False\n\n"),
        (
            "        amount=random.choice((0, 100, 250)),\n",
            "        amount=250, gift=random.random() < 0.5,\n",
        ),
        ("    async def available(", f"{find}    async def available("),
        (receipt, "            assert await shop.find(order.id) == order\n"),
    ):
        assert old in text
        text = text.replace(old, new)
    (tmp_path / "shop.py").write_text(text)
    return tmp_path


@few_or_all("universes", 3, 12)
def test_the_shop_keeps_its_promises_while_it_is_upgraded(new_shop: Path, universes: int) -> None:
    progress = upgraded("shop", new_shop, (str(ROOT / "examples"),), universes).progress
    assert progress.verdicts == {Verdict.OK: universes}
    assert progress.idle() == []


@few_or_all("universes", 3, 8)
def test_calls_and_ticks_in_flight_are_finished_by_either_version(universes: int) -> None:
    with old_program(str(SOUND / "bank.py"), "bank", str(SOUND / "bank_v1.py")) as old:
        progress = upgraded("bank", SOUND, old, universes).progress
    assert progress.verdicts == {Verdict.OK: universes}
    assert progress.idle() == []


def test_workflows_in_progress_continue_beside_a_new_version() -> None:
    with old_program(str(SOUND / "travel.py"), "travel", str(SOUND / "travel_v1.py")) as old:
        progress = upgraded("travel", SOUND, old, 6).progress
    assert progress.verdicts == {Verdict.OK: 6}
    assert progress.workflows["done"] > 100
    assert progress.workflows["waiting"] > 0, "some wait for a signal"


def test_workflows_whose_version_is_gone_are_found(tmp_path: Path) -> None:
    text = (SOUND / "travel.py").read_text()
    first, second = text.index("@app.workflow\nasync def travel"), text.index('@app.workflow(name="travel"')
    (tmp_path / "travel.py").write_text(text[:first] + text[second:])
    with old_program(str(SOUND / "travel.py"), "travel", str(SOUND / "travel_v1.py")) as old:
        failing = upgraded("travel", tmp_path, old, 3, duration_s=20.0, faults=()).failing
    assert failing is not None
    assert failing.promise == "workflow travel"
    assert "the program does not declare travel version 1 any more" in failing.message


def test_a_call_whose_steps_another_version_calls_in_another_order_is_found() -> None:
    with old_program(str(BROKEN / "moved_step.py"), "moved_step", str(BROKEN / "moved_step_v1.py")) as old:
        campaign = upgraded("moved_step", BROKEN, old, 10, duration_s=30.0, faults=("kill", "crash"))
        assert campaign.failing is not None, campaign.progress
        assert (
            upgraded("moved_step", BROKEN, (), 2, duration_s=30.0, faults=("kill", "crash")).failing is None
        )


@pytest.mark.parametrize(
    ("name", "promise"),
    [
        ("dropped_field", "always a_price_stays"),
        nightly("ignored_argument", "workload clerk"),
        nightly("shifted_arguments", "workload customer"),
        nightly("removed_method", "workload customer"),
        ("new_member", "workload librarian"),
        ("new_step", "workflow travel"),
    ],
)
def test_a_broken_upgrade_is_found(name: str, promise: str) -> None:
    new = str(BROKEN / f"{name}.py")
    with old_program(new, name, str(BROKEN / f"{name}_v1.py")) as old:
        campaign = upgraded(name, BROKEN, old, 10, duration_s=30.0, faults=())
        assert campaign.failing is not None, campaign.progress
        assert campaign.replay(campaign.failing.seed, Edits()).result.promise == promise
        assert upgraded(name, BROKEN, (), 2, duration_s=30.0, faults=()).failing is None


def test_unreadable_data_is_found_when_a_task_group_wraps_the_error(tmp_path: Path) -> None:
    scan = "    assert [item async for item in articles.scan()]\n"
    in_group = (
        "    async with asyncio.TaskGroup() as group:\n"
        "        group.create_task(browse())\n\n\n"
        f"async def browse() -> None:\n{scan}"
    )
    for version in ("", "_v1"):
        text = (BROKEN / f"new_member{version}.py").read_text()
        assert text.endswith(scan)
        (tmp_path / f"grouped{version}.py").write_text(f"import asyncio\n{text.replace(scan, in_group)}")
    with old_program(str(tmp_path / "grouped.py"), "grouped", str(tmp_path / "grouped_v1.py")) as old:
        failing = upgraded("grouped", tmp_path, old, 10, duration_s=30.0, faults=()).failing
    assert failing is not None
    assert failing.promise == "workload librarian"
    assert "raised CorruptData" in failing.message
