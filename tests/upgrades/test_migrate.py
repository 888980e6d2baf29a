"""Data that any release from 0.3 on has really written opens whole, after one `coterie migrate`."""

import asyncio
import os
import sqlite3
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec
import pytest
import servers
from commands import Ran, coterie
from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from releases import (
    BOOKSHOP,
    RELEASES,
    dump,
    environment,
    execute,
    execute_with_psql,
    finish,
    python,
    python_of,
    run_bookshop,
)
from stored_samples import bookshop_of, restore

from coterie import App
from coterie._core.kernel.command_line import CommandLine
from coterie._core.node.engines import open_engine
from coterie._core.system import SystemClock, SystemEntropy
from coterie.engines.api import Commit, Put, Store
from coterie.errors import CoterieError

pytestmark = [pytest.mark.ci, pytest.mark.timeout(300)]


needs_postgres = pytest.mark.servers("postgres")


def run(engine: str, command: str, *options: str) -> Ran:
    return coterie(command, BOOKSHOP.name, "--engine", engine, *options, cwd=BOOKSHOP.parent)


def migrate_sample(release: str, engine: str) -> None:
    """Migrate a sample. If it has recorded where it was written, confirm the restore as an operator would."""
    restore(release, engine)
    assert run(engine, "migrate").returncode == 0
    if release not in {"0.3", "0.4", "0.5"}:
        assert coterie("data", "reset-engine", BOOKSHOP, "--engine", engine, "--yes").returncode == 0


def start_migrating(engine: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "coterie", "migrate", str(BOOKSHOP), "--engine", engine, "--json"]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


@contextmanager
def running(part: str, engine: str, *, old: bool) -> Iterator[subprocess.Popen[bytes]]:
    """Start a part of the bookshop. It pauses until the block ends, and is then awaited."""
    command = [python(old=old), str(BOOKSHOP), part]
    variables = environment(engine)
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"serving\n"
        yield process


@pytest.fixture
def old(postgres_url: str) -> str:
    restore(RELEASES[0], postgres_url)
    return postgres_url


@pytest.fixture(params=["sqlite", "postgres", "redis"])
def empty(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "postgres":
        return servers.postgres_url()
    if request.param == "redis":
        return f"{servers.shared('redis').url}?prefix={servers.fresh_name('upgrade')}"
    return f"sqlite:///{tmp_path}/bookshop.db"


@pytest.mark.parametrize("release", RELEASES)
def test_the_stored_sample_of_a_release_opens_whole(release: str, engine_url: str) -> None:
    migrate_sample(release, engine_url)
    assert run(engine_url, "migrate", "--check").returncode == 0
    finish(engine_url)


@needs_postgres
@pytest.mark.parametrize("release", RELEASES)
def test_children_are_left_out_whichever_release_wrote_them(release: str, postgres_url: str) -> None:
    migrate_sample(release, postgres_url)

    def tasks(*options: str) -> set[str]:
        return {each["task"] for each in run(postgres_url, "runs", "--json", *options).json["runs"]}

    assert {"gift", "remind"} <= tasks()
    assert {"gift", "remind"} & tasks("--top-level") == {"gift"}


@pytest.mark.parametrize("command", ["runs", "migrate"])
def test_the_sample_of_0_2_is_refused_with_the_command_that_converts_it(
    command: str, engine_url: str
) -> None:
    restore("0.2", engine_url)
    refused = run(engine_url, command)
    assert "install Coterie 0.3 (commit 9b3267f2), and run `coterie migrate" in " ".join(
        refused.stderr.split()
    )


@pytest.mark.nightly
def test_the_sample_of_0_2_opens_whole_once_0_3_has_converted_it(engine_url: str) -> None:
    restore("0.2", engine_url)
    program = bookshop_of("0.2")
    assert run(engine_url, "migrate").returncode != 0
    converting = [python_of("0.3"), "-m", "coterie", "migrate", program]
    subprocess.run(converting, env=environment(engine_url), check=True)
    assert run(engine_url, "migrate").returncode == 0
    run_bookshop(sys.executable, "finish", engine_url, program)


@pytest.mark.nightly
@pytest.mark.servers
@pytest.mark.parametrize("release", RELEASES)
def test_work_in_every_state_is_finished_after_its_node_was_killed(release: str, empty: str) -> None:
    run_bookshop(python_of(release), "begin", empty)
    assert run(empty, "migrate").returncode == 0
    finish(empty)


@pytest.mark.nightly
@pytest.mark.servers
def test_work_in_every_state_is_finished_after_a_rollback(empty: str) -> None:
    run_bookshop(sys.executable, "begin", empty)
    run_bookshop(python(old=True), "finish", empty)


@pytest.mark.nightly
@needs_postgres
def test_no_schema_is_migrated_under_a_node_that_is_too_old(postgres_url: str) -> None:
    command = [python_of("0.5"), BOOKSHOP, "serve"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=environment(postgres_url), **pipes) as node:
        assert node.stdout.readline() == b"serving\n"
        before = dump(postgres_url, "--schema-only")
        assert "stop all nodes that are older than Coterie 0.6" in run(postgres_url, "migrate").stderr
        assert dump(postgres_url, "--schema-only") == before
    assert run(postgres_url, "migrate").returncode == 0


@pytest.fixture
def kafka(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, str]]:
    """Give the bookshop a topic on Kafka, and yield the settings of a client."""
    broker = servers.shared("kafka").addresses[0]
    topic = servers.fresh_name("sales")
    settings = {"bootstrap.servers": str(broker)}
    admin = AdminClient(settings)
    admin.create_topics([NewTopic(topic, 1)])[topic].result()
    monkeypatch.setenv("SALES_TOPIC", f"kafka://{broker}/{topic}")
    yield settings
    with suppress(KafkaException):  # All tests use a group of this name.
        admin.delete_consumer_groups(["books"])["books"].result()


@pytest.mark.nightly
@pytest.mark.servers("postgres", "kafka")
@pytest.mark.usefixtures("kafka")
@pytest.mark.parametrize("release", RELEASES)
def test_a_kafka_subscription_continues_where_it_was(release: str, postgres_url: str) -> None:
    run_bookshop(python_of(release), "begin", postgres_url)
    assert run(postgres_url, "migrate").returncode == 0
    finish(postgres_url)


@pytest.mark.nightly
@pytest.mark.servers("postgres", "kafka")
def test_a_private_group_does_not_join_a_strangers_group(postgres_url: str, kafka: dict[str, str]) -> None:
    run_bookshop(python_of("0.3"), "begin", postgres_url)
    with closing(Consumer(kafka | {"group.id": "books"})) as stranger:
        topic = os.environ["SALES_TOPIC"].rpartition("/")[2]
        stranger.commit(offsets=[TopicPartition(topic, 0, 3)], asynchronous=False)
    assert run(postgres_url, "migrate").returncode == 0
    with pytest.raises(AssertionError, match=r"(?s)Kafka already has a group 'books'.*start=\{0: \d\}"):
        finish(postgres_url)


@pytest.mark.nightly
@pytest.mark.servers
def test_an_old_web_process_can_start_runs_after_the_migration(empty: str) -> None:
    with running("start_late", empty, old=True) as web:
        assert run(empty, "migrate").returncode == 0
    assert web.returncode == 0
    with running("finish_late", empty, old=False) as node:
        pass
    assert node.returncode == 0


def with_store[T](url: str, use: Callable[[Store], Awaitable[T]]) -> T:
    async def open_and_use() -> T:
        engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
        try:
            return await use(engine.store)
        finally:
            await engine.close()

    return asyncio.run(open_and_use())


def contents(engine: str) -> str:
    """Return the tables and rows of an engine. Opening a SQLite file renews its leases after a reboot."""
    if engine.startswith("postgres"):
        return dump(engine)
    with closing(sqlite3.connect(engine.removeprefix("sqlite:///"))) as database:
        return repr([database.execute(f"SELECT * FROM {table}").fetchall() for table in ("kv", "records")])


def store(url: str, entries: dict[str, bytes]) -> None:
    puts = tuple(Put(f"bookshop/{key}", value) for key, value in entries.items())
    with_store(url, lambda opened: opened.commit(Commit(puts)))


@pytest.mark.parametrize("command", ["runs", "migrate", "migrate --check"])
@pytest.mark.parametrize(
    ("entries", "way_forward"),
    [
        ({"format/4": b""}, "Coterie 0.2, stop the app, install Coterie 0.3"),
        ({"map/totals/a": b""}, "Coterie 0.1 has no migration. Use an empty engine"),
        ({"format/6": b""}, "a newer version"),
        (
            {"format/5": b"", "format/release/0.6": b"0.5", "format/release/0.10": b"0.9"},
            "Coterie 0.9 or 0.10",
        ),
    ],
)
def test_data_that_is_too_old_or_too_new_is_refused_with_the_way_forward(
    tmp_path: Path, command: str, entries: dict[str, bytes], way_forward: str
) -> None:
    url = f"sqlite:///{tmp_path}/bookshop.db"
    store(url, entries)
    before = contents(url)
    refused = run(url, *command.split())
    assert refused.returncode != 0
    assert contents(url) == before
    assert way_forward in " ".join(refused.stderr.split())


def test_a_web_process_names_the_command_as_its_operators_type_it(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/bookshop.db"
    store(url, {"format/4": b""})
    app = App("bookshop")
    app.state(CommandLine).launcher = "python manage.py"
    with pytest.raises(CoterieError, match=r"`python manage\.py coterie migrate`"), app.sync.connect(url):
        pass


def test_a_rollback_by_one_release_is_accepted(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/bookshop.db"
    store(url, {"format/5": b"", "format/release/0.8": b"0.7"})
    assert run(url, "migrate").returncode == 0
    assert run(url, "runs").returncode == 0


@pytest.mark.parametrize("command", ["migrate", "run --http=off"])
def test_a_running_node_that_is_two_releases_behind_is_named(tmp_path: Path, command: str) -> None:
    url = f"sqlite:///{tmp_path}/bookshop.db"
    member = {"id": "1", "name": "forgotten", "address": "", "version": "0.5.0"}
    store(url, {"format/5": b"", "member/1": msgspec.msgpack.encode(member)})
    words = [sys.executable, "-m", "coterie", *command.split(), str(BOOKSHOP), f"--engine={url}"]
    refused = subprocess.run(words, capture_output=True, text=True, check=False, cwd=tmp_path)
    assert "forgotten still runs Coterie 0.5.0" in refused.stderr


@pytest.mark.servers
@pytest.mark.parametrize("by", ["migrate", "a node"])
def test_every_engine_records_the_release_and_the_previous_one_still_runs(empty: str, by: str) -> None:
    with running("serve", empty, old=True):
        pass
    if by == "migrate":
        run(empty, "migrate")
    else:
        with running("serve", empty, old=False):
            pass
    marker = with_store(empty, lambda opened: opened.get("bookshop/format/release/0.7"))
    assert marker.value == b"0.6"
    with running("serve", empty, old=True) as node:
        pass
    assert node.returncode == 0


def test_a_check_creates_no_file(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/data/bookshop.db"
    assert run(url, "migrate", "--check").returncode == 0
    assert list(tmp_path.iterdir()) == []
    run(url, "migrate")
    before = sorted(tmp_path.rglob("*"))
    assert run(url, "migrate", "--check").returncode == 0
    assert sorted(tmp_path.rglob("*")) == before


@needs_postgres
def test_a_check_changes_nothing_and_a_migration_is_applied_once(old: str) -> None:
    before = dump(old, "--schema-only")
    assert run(old, "migrate", "--check").returncode == 1
    assert dump(old, "--schema-only") == before

    assert run(old, "migrate").returncode == 0
    assert run(old, "migrate", "--check").returncode == 0
    assert run(old, "migrate", "--json").json["applied"] == []
    finish(old)


@needs_postgres
@pytest.mark.parametrize("release", RELEASES[:2])
def test_the_printed_sql_gives_the_schema_of_a_new_engine(release: str, postgres_url: str) -> None:
    old = postgres_url
    restore(release, old)
    execute_with_psql(old, run(old, "migrate", "--sql").stdout)
    new = servers.postgres_url()
    run(new, "migrate")
    execute(
        old, "DROP FUNCTION choose_runs"
    )  # It stays, because another app in the schema may still call it.
    assert dump(old, "--schema-only") == dump(new, "--schema-only")
    assert run(old, "runs").returncode == 0


@pytest.mark.nightly
@needs_postgres
@pytest.mark.parametrize(
    "authorize",
    [
        "GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO {role}",
        "ALTER TABLE kv OWNER TO {role}",
    ],
    ids=["granted", "owner"],
)
def test_the_role_of_the_nodes_may_use_a_table_that_an_administrator_adds(old: str, authorize: str) -> None:
    role = servers.fresh_name("nodes")
    execute(old, f"CREATE ROLE {role}; " + authorize.format(schema=old.partition("?schema=")[2], role=role))
    run(old, "migrate")
    for privilege in ("SELECT", "INSERT", "DELETE"):
        execute(old, f"DO $$ BEGIN ASSERT has_table_privilege('{role}', 'full_keys', '{privilege}'); END $$")


@pytest.mark.nightly
@needs_postgres
def test_two_migrations_take_turns(old: str) -> None:
    migrations = [start_migrating(old), start_migrating(old)]
    for process in migrations:
        process.communicate()
        assert process.returncode == 0
    assert run(old, "migrate", "--check").returncode == 0


@pytest.mark.nightly
@needs_postgres
@pytest.mark.parametrize(
    ("command", "change", "message"),
    [
        ("runs", "UPDATE meta SET format = 99", "a newer version"),
        ("migrate", "UPDATE meta SET format = 99", "a newer version"),
        ("runs", "UPDATE meta SET format = 6", "install Coterie 0.3"),
        ("migrate", "UPDATE meta SET format = 6", "install Coterie 0.3"),
        ("migrate", "UPDATE meta SET format = 5", "Coterie 0.1"),
        ("runs", "UPDATE meta SET routines = 3", "coterie migrate"),
        ("migrate", "INSERT INTO kv VALUES ('bookshop/format/release/0.9', '0.8', 1, 0)", "too new"),
        ("runs", "ALTER SEQUENCE version RESTART", "behind their tables"),
        ("migrate", "ALTER SEQUENCE version RESTART", "behind their tables"),
    ],
)
def test_an_unusable_database_is_left_unchanged(old: str, command: str, change: str, message: str) -> None:
    if command == "runs":
        run(old, "migrate")
    execute(old, change)
    before = dump(old)
    assert message in run(old, command).stderr
    assert dump(old) == before


@pytest.mark.nightly
@needs_postgres
def test_a_current_schema_with_outdated_sequences_is_not_called_up_to_date(old: str) -> None:
    run(old, "migrate")
    execute(old, "ALTER SEQUENCE version RESTART")
    assert "behind their tables" in run(old, "migrate").stderr


@pytest.mark.nightly
@needs_postgres
def test_nothing_is_copied_into_a_schema_with_outdated_sequences(old: str, tmp_path: Path) -> None:
    run(old, "migrate")
    execute(old, "ALTER SEQUENCE version RESTART")
    copied = coterie("data", "copy", str(BOOKSHOP), old, "--engine", f"sqlite:///{tmp_path}/source.db")
    assert "behind their tables" in copied.stderr


@pytest.mark.nightly
@needs_postgres
def test_outdated_stored_procedures_are_replaced(postgres_url: str) -> None:
    run(postgres_url, "migrate")
    current = dump(postgres_url, "--schema-only")
    execute(postgres_url, "UPDATE meta SET routines = 3; ALTER ROUTINE end_session SET work_mem = '5MB'")
    assert run(postgres_url, "migrate", "--check").returncode == 1
    run(postgres_url, "migrate")
    assert dump(postgres_url, "--schema-only") == current
    execute(postgres_url, "UPDATE meta SET routines = routines + 1")  # A later release has migrated it.
    assert run(postgres_url, "runs").returncode == 0


@pytest.mark.nightly
@needs_postgres
def test_a_dump_from_a_server_with_later_transaction_ids_repeats_no_changes(old: str) -> None:
    execute(old, "UPDATE changes SET xid = '1000000000'")
    run(old, "migrate")
    finish(old)
