"""What is known of an engine is found again, and is reported as what it does not promise."""

import pytest
from lab.verify import Fault, Standing, VerifyConfig, verify

pytestmark = pytest.mark.nightly


@pytest.mark.servers("redis")
async def test_redis_loses_acknowledged_writes_when_a_replica_is_promoted() -> None:
    config = VerifyConfig(
        engine="redis", workloads=("set",), faults=("failover",), time_s=3.5, rate_per_s=30, seed=5
    )
    failover = Fault(kind="failover", aim="leader", at_s=0.5, duration_s=1.0)
    report = await verify(config, plan=[failover])
    lost = next(j for j in report.judgements if j.promise.name == "no element lost")
    assert lost.standing is Standing.OBSERVED
    assert lost.verdict.anomaly in {"vanished-element", "lost-element", "stale-read"}
    assert lost.why_not.startswith("failover: writes outlive power loss here")
    assert "promoting a replica loses acknowledged writes" in " ".join(report.guarantees.notes)
    assert (report.exit_code(), report.exit_code(strict=True)) == (0, 1)
