"""`verify` finds what is broken: one safeguard of an engine is taken away at a time."""

import pytest
from broken_stores import BrokenSystem
from lab.verify import WORKLOADS, Report, Standing, VerifyConfig, verify
from virtual import virtual

pytestmark = pytest.mark.nightly


async def run(how: str, *workloads: str, time_s: float = 1.0, recovery_s: float = 30.0) -> Report:
    config = VerifyConfig(
        engine="memory:",
        workloads=workloads,
        faults=(),
        time_s=time_s,
        clients=6,
        rate_per_s=60,
        seed=11,
        recovery_s=recovery_s,
    )
    return await verify(config, system=BrokenSystem(how))


@pytest.mark.parametrize(
    ("how", "workload", "promise"),
    [
        ("unchecked", "append", "snapshot isolation"),
        ("unchecked", "bank", "the total is conserved"),
    ],
)
async def test_verify_detects_a_broken_engine(how: str, workload: str, promise: str) -> None:
    report = await run(how, workload, recovery_s=2)
    found = {j.promise.name: j.standing for j in report.judgements}
    assert found[promise] is Standing.BROKEN
    assert report.exit_code() == 1


@virtual
async def test_a_lock_without_its_fence_is_found() -> None:
    """Few holders outlast their lease, so a short run in real time may have none that is overtaken."""
    report = await run("unfenced", "lock", time_s=20)
    found = {j.promise.name: j.standing for j in report.judgements}
    assert found["no write of a former holder"] is Standing.BROKEN
    assert report.exit_code() == 1


async def test_verify_reports_nothing_for_a_correct_engine() -> None:
    report = await run("none", *WORKLOADS)
    assert report.broken == ()
    assert report.exit_code() == 0
    assert all(part.tally.counts["ok"] > 10 for part in report.parts)
