"""Decides which member works on which partition. No I/O."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from .keys import MOSTLY_IDLE


def plans(
    before: Mapping[str, Sequence[str]], members: Mapping[str, Sequence[str]], partitions: Mapping[str, int]
) -> dict[str, tuple[str, ...]]:
    """Return a plan for each unit in `partitions` that has members. Planning again changes nothing.

    Each unit's partitions are spread evenly, and so is each member's total over all units. Internal units
    (`MOSTLY_IDLE`), such as relays, are totalled separately, since most of them are idle. Units that appear
    only in `before` also count, so that nodes which know different units reach the same result.
    """
    totals: defaultdict[bool, Counter[str]] = defaultdict(Counter)
    loads = {unit: totals[unit.startswith(f"{MOSTLY_IDLE}/")] for unit in (*before, *partitions)}
    for unit, plan in before.items():
        loads[unit].update(plan)
    shares: dict[str, Counter[str]] = {}
    for unit in sorted(filter(members.get, partitions)):
        had = Counter(before.get(unit, ()))
        load = loads[unit]
        load.subtract(had)
        shares[unit] = _divide(partitions[unit], members[unit], had, load)
        load.update(shares[unit])
    while sum(_move_one(each, loads[unit]) for unit, each in shares.items()):
        pass  # Each move lowers the sum of the squared totals, so the loop terminates.
    return {unit: _assign(before.get(unit, ()), each) for unit, each in shares.items()}


def _divide(partitions: int, members: Sequence[str], had: Counter[str], load: Counter[str]) -> Counter[str]:
    """Divide partitions equally. The remainder stays where it was, or goes to the least loaded members."""
    share, remainder = divmod(partitions, len(members))
    ranked = sorted(members, key=lambda member: (had[member] <= share, load[member], member))
    shares = Counter(dict.fromkeys(ranked, share))
    for member in ranked[:remainder]:
        shares[member] += 1
    return shares


def _move_one(shares: Counter[str], load: Counter[str]) -> bool:
    """Move one surplus partition to a less loaded member, if that evens out `load`. Return True if moved."""
    ranked = sorted(shares, key=lambda member: (shares[member], load[member], member))
    taker = ranked[0]
    giver = ranked[-1]
    if shares[giver] == shares[taker] or load[giver] - load[taker] < 2:
        return False
    for counts in (shares, load):
        counts.update({giver: -1, taker: 1})
    return True


def _assign(before: Sequence[str], shares: Counter[str]) -> tuple[str, ...]:
    """Return a member for each partition, keeping the member from `before` as far as its share allows."""
    plan = [""] * shares.total()
    room = shares.copy()
    for partition, member in enumerate(before[: len(plan)]):
        if room[member] > 0:
            plan[partition] = member
            room[member] -= 1
    free = (member for turn in range(len(plan)) for member in room if room[member] > turn)
    return tuple(member or next(free) for member in plan)
