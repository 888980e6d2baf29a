"""Stores on servers do what the model does. Shorter runs than in memory: each step is a round trip."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import count

import pytest
from hypothesis import settings
from hypothesis.stateful import run_state_machine_as_test
from store_machine import SETTINGS, StoreMachine

from coterie.engines import all_engines, keeps_state
from coterie.node import open_engine
from coterie.ports import Engine, Store
from coterie.ports.system import SystemClock, SystemEntropy
from coterie.testing import lab

pytestmark = pytest.mark.servers

SERVERS = [next(iter(engine.servers)) for engine in all_engines() if engine.servers and keeps_state(engine)]


@pytest.fixture(params=SERVERS)
def cluster(request: pytest.FixtureRequest) -> Iterator[lab.Cluster]:
    cluster = lab.start(request.param)
    with asyncio.Runner() as runner:
        runner.run(cluster.__aenter__())
        yield cluster
        runner.run(cluster.__aexit__(None, None, None))


@pytest.mark.engines
def test_a_server_does_what_the_model_does(cluster: lab.Cluster) -> None:
    numbers = count()
    driver = cluster.driver

    class ServerMachine(StoreMachine):
        """A store apart from others; its time is not the test's, so all leases outlive the run."""

        shortest_lease_s = 600.0
        engine: Engine
        cancel = None  # a server may still apply a cancelled commit after the next one

        async def open(self) -> Store:
            address = f"{cluster.url}?{driver.namespace}=machine{next(numbers)}"
            self.engine = await open_engine(address, clock=SystemClock(), entropy=SystemEntropy())
            assert self.engine.store is not None
            self.model.note((await self.engine.store.scan("")).revision)
            return self.engine.store

        def teardown(self) -> None:
            self.run(self.engine.close())
            super().teardown()

    run_state_machine_as_test(
        ServerMachine, settings=settings(SETTINGS, max_examples=20, stateful_step_count=30)
    )
