"""The lab's table of drivers agrees with Coterie's engines."""

from lab.servers.registry import DRIVERS

from coterie._core.engines import all_engines, find_engine


def test_every_engine_that_needs_a_server_has_a_driver() -> None:
    driven = {find_engine(driver.scheme).name for driver in DRIVERS.values()}
    assert {engine.name for engine in all_engines()} - driven == {"sqlite", "memory"}
