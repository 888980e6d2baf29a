"""The systems that can be verified. `system_for` chooses one from the name or the URL of an engine.

Start reading at `system.py`, the interface through which clients connect and faults are injected.

    lab_cluster   a cluster that `lab.servers` starts
    running       an engine that is already running, and gets no faults
    sqlite        processes that share one file; each is a `worker`, called through `engine_process`
    pair          one engine for state, and another for events
    nodes         any of these, plus three Coterie nodes that run the app in `node`
"""

from coterie._core.engines import find_engine, find_storage, keeps_events, keeps_state
from coterie._core.ports import mask_url
from coterie.errors import InvalidArgument

from ..config import VerifyConfig
from .lab_cluster import LabSystem
from .nodes import NodeSystem
from .pair import PairSystem
from .running import RunningSystem
from .sqlite import ProcessSystem
from .system import System

__all__ = ["System", "system_for"]


def system_for(config: VerifyConfig) -> System:
    """Return the system under test for a configuration. The system starts when it is entered.

    Raises `InvalidConfiguration` for an unknown engine, `InvalidArgument` for settings of one that
    runs already, `LabError` for a program that is not installed.
    """
    names = [config.engine] if ":" in config.engine else config.engine.split("+")
    first = find_engine(names[0])
    if names == [first.name] and first.open_rows:
        return _in_the_lab(first.name, config)
    state = keeps_state(find_storage(names[0]))
    events = keeps_events(find_storage(names[-1]))
    if len(names) == 1:
        system = _engine_for(config.engine, config)
    elif len(names) > 2 or not state or not events:
        raise InvalidArgument(
            f"{config.engine!r} is not an engine for state followed by one for events",
            hint="for instance postgres+kafka",
        )
    elif config.settings:
        raise InvalidArgument("settings are for one engine, and there are two", hint="verify each by itself")
    else:
        system = PairSystem(*(_engine_for(name, config) for name in names))
    topics = events and "topics" in config.workloads
    if state and (topics or "workflows" in config.workloads):
        return NodeSystem(system, topics=topics)
    return system


def _engine_for(name: str, config: VerifyConfig) -> System:
    if find_storage(name).name == "sqlite":  # It has no server: several processes share one file.
        return ProcessSystem(name, members=config.members, settings=config.settings)
    if ":" in name:
        if config.settings:
            raise InvalidArgument(f"{mask_url(name)} runs already, so its settings are what they are")
        return RunningSystem(name)
    return _in_the_lab(name, config)


def _in_the_lab(name: str, config: VerifyConfig) -> System:
    cuts = {"partition", "failover"} & set(config.faults)
    return LabSystem(
        name,
        members=config.members,
        network="proxy" if cuts else "direct",
        settings=config.settings,
    )
