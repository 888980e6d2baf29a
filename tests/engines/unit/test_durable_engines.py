"""The error for an engine that is not durable enough names the installed ones that are."""

from coterie._core.engines import engines_that_outlive
from coterie._core.ports import Durability


def test_the_engines_that_keep_a_promise_are_named_with_the_configuration_that_it_takes() -> None:
    synced = "redis with `appendfsync always`"
    assert engines_that_outlive(Durability.POWER_LOSS) == [
        "sqlite",
        "postgres",
        "consul",
        "etcd",
        synced,
        "spanner",
        "zookeeper",
    ]
    assert engines_that_outlive(Durability.MACHINE_LOSS) == [
        "postgres with a majority of synchronous standbys",
        "consul with three servers or more",
        "etcd with three members or more",
        "spanner",
        "zookeeper with three members or more",
    ]
