"""After any interruption, the data is that of an uninterrupted run, or the work is parked with reason."""

import pytest
from seeds import few_or_all

from .kinds import KINDS
from .oracle import DECLINED, Data, allowed
from .programs import Do, Gather, Locked, Program
from .sweep import Case, failures, report, sweep

pytestmark = pytest.mark.ci


@pytest.mark.nightly
@few_or_all("programs", 2, 5)
@pytest.mark.parametrize("kind", KINDS)
def test_generated_programs_keep_the_promise(kind: str, programs: int) -> None:
    """`sweep.py` says how to try more programs."""
    cases = (Case.of(seed) for seed in range(programs * len(KINDS)))
    for case in (each for each in cases if each.kind == kind):
        findings = sweep(case)
        assert not (failed := failures(findings)), report(case, failed[0])
        assert sum(bool(each.trial.met) for each in findings) > len(findings) / 2


def test_the_oracle_allows_a_lost_update_only_without_a_lock() -> None:
    increment = (Do("get", "a"), Do("put", "a"))
    for branch, values in ((increment, {2, 3}), ((Locked(increment),), {3})):
        assert {end.data.a for end in allowed(Program((Gather(branch, branch),))).ends} == values


def test_the_oracle_puts_the_other_writer_before_between_and_after() -> None:
    ends, stops = allowed(Program((Do("take", "a"), Do("put", "b")), other_writer=("a",)))
    assert {(end.data, end.result) for end in ends} == {(Data(a=2, b=2), DECLINED), (Data(a=0, b=1), 0)}
    assert stops == {Data(a=2, b=2), Data(a=0, b=2), Data(a=0, b=1)}
