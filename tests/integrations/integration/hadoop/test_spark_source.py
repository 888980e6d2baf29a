"""Real Spark, in one process, reads maps and topics."""

import sys
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from warehouse import (
    Line,
    Open,
    Order,
    Size,
    app,
    broken,
    numbers,
    orders,
    other_types,
    sell,
    sold,
    texts,
    words,
)

from coterie._core.node import Node, NodeConfig
from coterie.errors import CorruptData, InvalidConfiguration

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.servers("spark"),
    pytest.mark.filterwarnings(
        "ignore::ResourceWarning", "ignore::DeprecationWarning", "ignore::FutureWarning"
    ),
]


@pytest.fixture(scope="module")
def spark(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    from pyspark.sql import SparkSession

    from coterie.integrations.spark import CoterieSource

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYSPARK_PYTHON", sys.executable)
        patch.setenv("TZ", "America/New_York")
        patch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
        settings = {
            "spark.ui.enabled": "false",
            "spark.sql.warehouse.dir": str(tmp_path_factory.mktemp("spark")),
            "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
        }
        with SparkSession.builder.master("local[2]").config(map=settings).getOrCreate() as session:
            session.dataSource.register(CoterieSource)
            yield session


@pytest.fixture
def engine(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/engine.db"


@pytest.fixture
def load(spark: Any, engine: str) -> Any:
    program = str(Path(__file__).with_name("warehouse.py"))
    return lambda **options: (
        spark.read.format("coterie").options(app=program, engine=engine, **options).load()
    )


async def test_each_entry_of_a_map_is_in_one_partition(load: Any, engine: str) -> None:
    from pyspark.sql.functions import spark_partition_id

    assert load(map="numbers").collect() == []
    written = {f"{'äz/'[n % 3]}{n}": n for n in range(3300)}
    async with app.connect(engine):
        await numbers.put_many(written, atomic=False)
    rows = load(map="numbers", rows=1100).withColumn("part", spark_partition_id()).collect()
    assert sorted((row.key, row.value) for row in rows) == sorted(written.items())
    assert [sum(row.part == part for row in rows) for part in range(3)] == [1100] * 3


async def test_types_become_columns(load: Any, engine: str) -> None:
    at, lines = datetime.fromisoformat("2026-12-27T12:00"), [Line(sku="tea", price=Decimal("1.10"))]
    fields = (
        uuid4(),
        at,
        date(2026, 1, 2),
        timedelta(hours=1),
        Size.SMALL,
        0.5,
        True,
        b"\0",
        lines,
        {"city": "Rome"},
    )
    async with app.connect(engine):
        await orders.put(
            "a", Order(*fields, {"cups": 2}, extra="1", open=Open(known=1, more=2), follows=Order(*fields))
        )
    (row,) = load(map="orders").select("value.*").collect()
    found = row.asDict(recursive=True)
    assert found.pop("at").timestamp() == at.replace(tzinfo=UTC).timestamp()
    assert '"size": "small"' in found.pop("follows")
    assert found == {
        "id": str(fields[0]),
        "day": date(2026, 1, 2),
        "took": timedelta(hours=1),
        "size": "small",
        "weight": 0.5,
        "is_gift": True,
        "label": b"\0",
        "lines": [{"sku": "tea", "price": Decimal("1.10")}],
        "address": {"city": "Rome", "floor": None},
        "counts": {"cups": 2},
        "note": None,
        "extra": '"1"',
        "open": '{"known": 1, "more": 2}',
    }


async def test_a_topic_is_read_to_its_end(load: Any, engine: str) -> None:
    node = Node(app, NodeConfig(engine=engine, http="off", lease_s=60))
    await node.start()
    try:
        await sold.publish_many(range(4000))
        await sell(4000)
        async for event in sold.read(start="earliest"):
            if event.value == 4000:  # It has left the outbox.
                break
    finally:
        await node.close()
    rows = load(topic="sold").collect()
    assert sorted(row.value for row in rows) == list(range(4001))
    assert len(load(topic="sold").limit(1).collect()) == 1
    assert {row.partition for row in rows} == {0, 1, 2}
    assert [row.value for row in rows if row.key == "7"] == list(range(7, 4000, 50))


async def test_unreadable_data_fails_the_query(load: Any, engine: str) -> None:
    async with other_types.connect(engine):
        await texts.put("seven", "seven")
        await words.publish("one")
    async with app.connect(engine):
        await broken.publish(2)
    with pytest.raises(Exception, match="is not a valid int"):
        load(map="numbers").collect()
    with pytest.raises(Exception, match="offset 0 is unreadable"):
        load(topic="broken").collect()
    assert [row.value for row in load(topic="broken", failOnDataLoss=False).collect()] == [2]


@pytest.mark.parametrize("what", [{"map": "numbers"}, {"topic": "sold"}])
def test_an_executor_with_another_engine_fails(
    what: dict[str, str], engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from coterie.integrations.spark import CoterieSource

    with app.sync.connect(engine):
        numbers.sync.put("one", 1)
        sold.sync.publish(1)
    source = CoterieSource({"app": "warehouse:app", **what})
    reader = source.reader(source.schema())
    with pytest.raises(InvalidConfiguration, match="no engine is configured"):
        reader.partitions()
    monkeypatch.setenv("COTERIE_ENGINE", engine)
    partitions = reader.partitions()
    monkeypatch.setenv("COTERIE_ENGINE", f"{engine}2")
    with pytest.raises(CorruptData, match="on the driver"):
        [list(reader.read(each)) for each in partitions]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({}, "set app, and map or topic"),
        ({"map": "numbers", "prefix": "a"}, "invalid options"),
        ({"map": "likes"}, "declares no strong map 'likes'"),
        ({"map": "numbers", "rows": "0"}, "rows must be"),
    ],
)
def test_bad_options_are_refused(load: Any, options: dict[str, str], said: str) -> None:
    with pytest.raises(Exception, match=said):
        load(**options).collect()
