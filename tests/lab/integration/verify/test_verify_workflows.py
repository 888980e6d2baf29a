"""Workflows on real nodes and engines: kill -9 and pauses of both break nothing, and a mutant is found."""

from pathlib import Path

import pytest
from lab.verify import Fault, Standing, System, VerifyConfig, verify
from lab.verify.judge import PROGRESS
from lab.verify.systems.nodes import NodeSystem
from lab.verify.systems.sqlite import ProcessSystem
from seeds import nightly

pytestmark = pytest.mark.nightly

NODES = Path(__file__).with_name("broken_nodes.py")


def fault(kind: str, aim: str, at_s: float, duration_s: float) -> Fault:
    return Fault(kind=kind, aim=aim, at_s=at_s, duration_s=duration_s)


@pytest.mark.servers
@pytest.mark.parametrize(("engine", "members"), [("postgres", 1), nightly("etcd", 3)])
async def test_trips_complete_or_are_undone_whatever_is_killed(engine: str, members: int) -> None:
    config = VerifyConfig(
        engine=engine, members=members, workloads=("workflows",), faults=("kill", "pause"), time_s=12, seed=5
    )
    node, another = str(members), str(members + 1)
    plan = [
        fault("kill", node, 0.5, 0.5),
        fault("kill", "leader", 3, 0.5),
        fault("pause", another, 5, 4.5),  # longer than its lease
        fault("kill", another, 10, 0.5),
    ]
    report = await verify(config, plan=plan)
    assert [done.happened for done in report.faults] == [True] * len(plan)
    for judgement in report.judgements:
        assert judgement.standing is Standing.KEPT, str(judgement.verdict)
    ends = {op.result for op in report.parts[0].history.intervals if op.f == "run" and op.outcome == "ok"}
    assert ends == {"done", "failed", "cancelled"}


async def test_nodes_without_a_journal_are_found() -> None:
    config = VerifyConfig(engine="sqlite", members=1, workloads=("workflows",), time_s=10, seed=5)
    system: System = NodeSystem(ProcessSystem("sqlite", members=1, settings={}), program=f"{NODES}:app")
    plan = [fault("kill", "1", 1, 5.0)]
    report = await verify(config, system=system, plan=plan)
    assert Standing.BROKEN in {each.standing for each in report.judgements if each.promise.name != PROGRESS}
