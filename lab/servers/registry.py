"""The engines and tools that the lab can find, install and start, by name."""

from collections.abc import Mapping
from importlib.metadata import version

from .binaries import Binary, Recipe, locate
from .cassandra import Cassandra
from .consul import Consul
from .driver import Driver
from .errors import LabError
from .etcd import Etcd
from .kafka import Kafka
from .postgres import Postgres
from .rabbitmq import RabbitMQ
from .redis import Redis, Valkey
from .spanner import Spanner
from .zookeeper import ZooKeeper

DRIVERS: Mapping[str, type[Driver]] = {
    driver.name: driver
    for driver in (Etcd, Postgres, Redis, Valkey, Kafka, RabbitMQ, Cassandra, ZooKeeper, Consul, Spanner)
}
"""The drivers by the names of their servers. A driver's `scheme` leads to Coterie's engine for it."""

ENGINES = tuple(DRIVERS)
_POOLER = "pgbouncer"
PROGRAMS = (*ENGINES, _POOLER)
"""The programs installed by default: the engines and PgBouncer."""
_EMULATOR = "v0.0.0-20261030222936-bef5c4ba774d"
_HADOOP = "3.5.0"
# Not the shaded jars `hadoop-client-*`: they lack MapReduce's application master.
_HADOOP_PARTS = ["common", "hdfs", "hdfs-client", "mapreduce-client-app", "mapreduce-client-jobclient"]
_HADOOP_PARTS += ["yarn-server-nodemanager", "yarn-server-resourcemanager", "yarn-server-timelineservice"]
PLATFORMS: Mapping[str, Recipe] = {
    "lambda": Recipe(
        program="aws-lambda-rie",
        go_module="github.com/aws/aws-lambda-runtime-interface-emulator/cmd/aws-lambda-rie",
        version=_EMULATOR,
        read_version=lambda _: _EMULATOR,  # Whatever it is asked, it would serve on all addresses.
    ),
    "hadoop": Recipe(
        program="hadoop-run-class.sh",
        jars=(
            *(f"org.apache.hadoop:hadoop-{part}:{_HADOOP}" for part in _HADOOP_PARTS),
            "org.apache.hadoop:hadoop-mapreduce-examples:3.4.2",  # It also runs on newer versions.
            "org.bouncycastle:bcpkix-jdk18on:1.82",
        ),
        version=_HADOOP,
    ),
    "patroni": Recipe(program="patroni", wheel="patroni[etcd3,psycopg3]"),
    "spark": Recipe(program="spark-submit", wheel="pyspark", read_version=lambda _: version("pyspark")),
}
"""The recipes for AWS Lambda's emulator, Hadoop, Patroni and Spark, which are installed only on request."""


def driver_of(name: str) -> type[Driver]:
    """Return the driver class of one of `ENGINES`. Raises `LabError` for another name."""
    if name not in DRIVERS:
        raise LabError(f"no such engine: {name!r}", hint=f"there are {', '.join(ENGINES)}")
    return DRIVERS[name]


def recipe_of(name: str) -> Recipe:
    """Return where one of `PROGRAMS` or `PLATFORMS` comes from. Raises `LabError` for another name."""
    if name in PLATFORMS:
        return PLATFORMS[name]
    if name == _POOLER:
        return Recipe(program=_POOLER, debian=_POOLER, globs=("/usr/sbin",))
    return driver_of(name).recipe


def find(engine: str, *, tls: bool = False) -> Binary:
    """Find the program of `engine`, one of `PROGRAMS`, with `tls` a build that supports TLS.

    The variable COTERIE_LAB_<ENGINE>, if it is set, is the path of the program.

    Raises:
        LabError: it is not installed, or does not run; the hint says what to do.
    """
    return locate(engine, recipe_of(engine), tls=tls)
