"""Topics on real nodes and brokers: kill -9 and pauses of both break nothing."""

import pytest
from lab.verify import Fault, Standing, VerifyConfig, verify
from seeds import nightly

from coterie.errors import InvalidArgument

pytestmark = pytest.mark.ci


def config(engine: str, time_s: float = 12) -> VerifyConfig:
    return VerifyConfig(
        engine=engine,
        members=1,
        workloads=("topics",),
        faults=("kill", "pause"),
        time_s=time_s,
        clients=3,
        recovery_s=300,
    )


@pytest.mark.nightly
@pytest.mark.servers
@pytest.mark.parametrize("engine", ["redis", nightly("postgres+kafka")])
async def test_each_event_takes_effect_once_whatever_is_killed(engine: str) -> None:
    node = len(engine.split("+"))
    plan = [
        Fault(kind="pause", aim=str(node), at_s=1, duration_s=4),  # longer than its lease
        Fault(kind="kill", aim=str(node + 1), at_s=5, duration_s=0.2),
        Fault(kind="kill", aim="leader", at_s=7, duration_s=0.2),
    ]
    report = await verify(config(engine), plan=plan)
    assert len(report.faults) == len(plan)
    assert all(fault.happened for fault in report.faults)
    for judgement in report.judgements:
        assert judgement.standing is Standing.KEPT, str(judgement.verdict)


@pytest.mark.parametrize("engines", ["kafka+postgres", "postgres+etcd", "etcd+redis+kafka"])
async def test_an_engine_pair_must_be_a_store_followed_by_a_log(engines: str) -> None:
    with pytest.raises(InvalidArgument, match="an engine for state followed by one for events"):
        await verify(config(engines))
