"""The classes of faults that `World.storm` injects at random: partitions, kills, clock skew and others.

To add a class, register a function with `@fault_class`. The function takes the world, the fault's random
stream and the names of the hosts. It injects the fault and returns an `Injected`, or None if the fault is not
possible at the moment.
"""

import errno
from collections.abc import Callable, Iterable, Sequence

from .host.disk import Disk
from .network.links import Disturbance
from .storms import Injected
from .tape import Stream
from .world import CLASSES, Inject, World


def fault_class(name: str) -> Callable[[Inject], Inject]:
    """Register the function that injects faults of the class `name`."""

    def register(inject: Inject) -> Inject:
        CLASSES[name] = inject
        return inject

    return register


# The fault classes. Most draw their target first, and then their severity.


def _draw_group(stream: Stream, names: Sequence[str]) -> set[str]:
    """Draw a group of hosts that is neither empty nor all of them."""
    chosen = {name for name in names if stream.chance(0.5)}
    if not chosen or len(chosen) == len(names):
        chosen = {stream.choose(names)}
    return chosen


def _list(names: Iterable[str]) -> str:
    return ", ".join(sorted(names))


@fault_class("partition")
def _partition(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    if len(names) < 2:
        return None
    group = _draw_group(stream, names)
    rest = set(names) - group
    kind = stream.choose(("split", "one-way", "partial"))
    if kind == "one-way":
        cuts = world.block(group, rest)
        what = f"all packets are dropped from {_list(group)} to {_list(rest)}"
    elif kind == "partial" and len(names) > 2:
        bridge = stream.choose(sorted(rest))
        far_side = (rest - {bridge}) or rest
        cuts = world.partition(group, far_side)
        what = f"{_list(group)} and {_list(far_side)} are partitioned"
    else:
        cuts = world.partition(group, rest)
        what = f"{_list(group)} and {_list(rest)} are partitioned"
    return Injected(what, lambda: world.heal(cuts))


def _disturb_links(
    world: World, stream: Stream, names: Sequence[str], what: str, **conditions: object
) -> Injected | None:
    """Change the conditions on all links of one host."""
    victim = stream.choose(names)
    others = [name for name in names if name != victim]
    pairs = [(victim, other) for other in others] + [(other, victim) for other in others]
    if not pairs:
        return None
    disturbance = Disturbance(frozenset(pairs), conditions)
    world.network.disturb(disturbance)
    return Injected(f"{what} on all links of {victim}", lambda: world.network.settle(disturbance))


@fault_class("latency")
def _latency(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    tail = stream.uniform(0.05, 0.5)
    longest_s = stream.spread(0.05, 5.0)
    what = f"{tail:.0%} of the packets take up to {longest_s:.2f} s longer"
    return _disturb_links(world, stream, names, what, tail=tail, tail_s=(0.01, longest_s))


@fault_class("loss")
def _loss(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    loss = stream.spread(0.01, 0.6)
    return _disturb_links(world, stream, names, f"{loss:.0%} of the packets are lost", loss=loss)


@fault_class("duplicate")
def _duplicate(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    share = stream.uniform(0.1, 0.9)
    return _disturb_links(
        world, stream, names, f"{share:.0%} of the datagrams are duplicated", duplicate=share
    )


@fault_class("bandwidth")
def _bandwidth(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    rate = stream.spread(2_000, 2_000_000)
    return _disturb_links(world, stream, names, f"{rate:,.0f} bytes a second", bytes_per_s=rate)


@fault_class("fragment")
def _fragment(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    return _disturb_links(world, stream, names, "writes arrive in pieces", fragment=stream.uniform(0.2, 1.0))


@fault_class("reset")
def _reset(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    victim = stream.choose(names)
    broken = sum(world.reset(victim, other) for other in world.hosts if other != victim)
    if broken:
        return Injected(f"{broken} connections of {victim} are reset")
    return None


@fault_class("pause")
def _pause(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    victim = stream.choose(names)
    if not world.host(victim).running:
        return None
    world.pause(victim)
    return Injected(f"{victim} is paused", lambda: world.resume(victim))


@fault_class("slow")
def _slow(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    victim = stream.choose(names)
    step_s = stream.spread(0.0005, 0.05)
    world.slow(victim, step_s)
    return Injected(f"{victim} is slow: {step_s * 1000:.1f} ms a step", lambda: world.slow(victim, 0.0))


@fault_class("kill")
def _kill(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    victim = stream.choose(names)
    if not world.host(victim).running:
        return None
    world.kill(victim)
    disk = world._replace_disk(victim, stream)
    return Injected(f"{victim} is killed, and restarts afterwards{disk}", lambda: world.revive(victim))


@fault_class("crash")
def _crash(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    victim = stream.choose(names)
    if not world.host(victim).running:
        return None
    world.crash(victim)
    disk = world._replace_disk(victim, stream)
    return Injected(f"{victim} loses power, and comes back afterwards{disk}", lambda: world.revive(victim))


@fault_class("clock")
def _clock(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    victim = stream.choose(names)
    sign = stream.choose((1, -1))
    if stream.chance(0.3):
        before_ppm = world.host(victim).clock.drift_ppm
        drift_ppm = sign * stream.spread(10, 5_000)
        world.clock(victim, drift_ppm=drift_ppm)
        return Injected(
            f"the clocks of {victim} drift by {drift_ppm:+.0f} ppm",
            lambda: world.clock(victim, drift_ppm=before_ppm),
        )
    offset_s = sign * stream.spread(0.01, 60.0)
    world.clock(victim, offset_s=offset_s)
    return Injected(
        f"the wall clock of {victim} is {offset_s:+.3f} s off", lambda: world.clock(victim, offset_s=0.0)
    )


@fault_class("disk")
def _disk(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    victim = stream.choose(names)
    disk = world.host(victim).disk
    if stream.chance(0.5):
        disk.failing = True
        return Injected(
            f"the disk of {victim} fails with {errno.errorcode[errno.EIO]}", lambda: _repair(disk)
        )
    disk.capacity = disk.used
    return Injected(f"the disk of {victim} is full", lambda: _repair(disk))


def _repair(disk: Disk) -> None:
    disk.failing = False
    disk.capacity = None


NOWHERE = "192.0.2.1"
"""An address that no host has (RFC 5737)."""


@fault_class("dns")
def _dns(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    victim = stream.choose(names)
    silenced = world.network.without_dns
    table = world.network.dns
    if not stream.chance(0.5) or victim in table:
        silenced.add(victim)
        return Injected(f"{victim} gets no answer from its name server", lambda: silenced.discard(victim))
    table[victim] = (NOWHERE,)
    return Injected(f"the name of {victim} does not resolve", lambda: table.pop(victim, None))


@fault_class("schedule")
def _schedule(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    world.loop.schedule = world.tape._stream("schedule")

    def undo() -> None:
        world.loop.schedule = None

    return Injected("simultaneous events on different hosts run in random order", undo)


@fault_class("engine")
def _engine(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    if not world._engine_faults:
        return None
    inject = stream.choose(tuple(world._engine_faults.values()))
    return inject(stream)


@fault_class("scale")
def _scale(world: World, stream: Stream, names: Sequence[str]) -> Injected | None:
    members = world.members
    if members is None:
        return None
    if stream.chance(0.5):
        name = members.join()
        return Injected(f"{name} joins, and leaves afterwards", lambda: members.leave(name, for_good=True))
    present = members.present
    there = [name for name in names if name in present]
    if len(present) < 2 or not there:
        return None
    victim = stream.choose(there)
    members.leave(victim)
    return Injected(f"{victim} is told to leave, and joins again afterwards", lambda: members.rejoin(victim))
