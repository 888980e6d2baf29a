"""Verifies an engine: from a configuration to a report."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from coterie.testing.history import History, HistoryRecord, write_history

from .config import VerifyConfig
from .judge import judge, judge_progress
from .nemesis import InjectedFault
from .plan import Fault
from .report import Report, WorkloadReport
from .run import Run
from .systems import System, system_for
from .tally import Tally


async def verify(
    config: VerifyConfig,
    *,
    system: System | None = None,
    plan: Sequence[Fault] | None = None,
    histories: Callable[[str], Path] | None = None,
    watch: Callable[[Run], None] | None = None,
) -> Report:
    """Run, judge and report. Everything that was started has ended when this returns or raises.

    `system` replaces the engine that `config` names, and `plan` the faults that follow from its seed, for
    tests of your own; the run then lasts until the last of those faults is over. `histories` returns where to
    write the history of a workload. `watch` is called with the run as soon as it has begun.

    Raises:
        InvalidArgument: the configuration names something that does not exist.
        LabError: the system does not start.
        Unavailable: the system cannot be opened.
    """
    async with system or system_for(config) as up:
        run = Run(config, up, plan)
        if watch is not None:
            watch(run)
        await run.carry_out()
        elapsed_s = run.now()
    # Judging can take seconds. A thread keeps the event loop free to show that it continues.
    run.phase = "judging"
    return await asyncio.to_thread(_judge, run, elapsed_s, histories)


def _judge(run: Run, elapsed_s: float, histories: Callable[[str], Path] | None) -> Report:
    assert run.guarantees is not None  # noqa: S101 - a run that was carried out has opened the system
    kinds = {fault.kind for fault in run.faults if fault.happened}
    parts = []
    for each in run.workloads:
        workload = each.workload
        history = each.recorder.history
        path = None if histories is None else histories(workload.name)
        if path is not None:
            path.parent.mkdir(parents=True, exist_ok=True)
            # Judge the history as it is written, so that the report can name its lines.
            history = _with_faults(history, run.faults)
            write_history(path, history)
        judgements = judge(workload, history, run.guarantees, kinds)
        if not run.interrupted:
            judgements.append(
                judge_progress(workload.name, each.stuck, run.config.recovery_s, run.guarantees, kinds)
            )
        parts.append(
            WorkloadReport(
                workload=workload,
                history=history,
                tally=Tally.of(history.intervals, until_s=elapsed_s, worked_s=run.worked_s),
                judgements=tuple(judgements),
                recovered_s=each.recovered_s,
                path=path,
            )
        )
    return Report(
        config=run.config,
        engine=run.system.name,
        version=run.system.version,
        origin=run.system.origin,
        members=run.system.size,
        guarantees=run.guarantees,
        plan=run.plan,
        faults=tuple(run.faults),
        parts=tuple(parts),
        left_out=run.left_out,
        elapsed_s=elapsed_s,
        worked_s=run.worked_s,
        interrupted=run.interrupted,
        trouble=run.trouble,
    )


def _with_faults(history: History, faults: Sequence[InjectedFault]) -> History:
    """Add the faults as records of a process that the checkers leave out, as Jepsen's do."""
    records = [
        HistoryRecord(
            process="nemesis", type="info", f=fault.kind, value=str(fault), time=int(moment_s * 1e9)
        )
        for fault in faults
        for moment_s in (fault.start_s, fault.end_s)
        if moment_s is not None
    ]
    # `sorted` is stable: the records of the history keep their order, which is the real-time order.
    return History(sorted([*history, *records], key=lambda record: record.time))
