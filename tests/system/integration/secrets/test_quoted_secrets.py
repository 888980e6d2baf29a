"""An error that quotes a secret of its inputs is stored, shown and logged without it."""

import asyncio
import logging
import threading
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import quote

import pytest
from payload_codecs import Encrypting
from pydantic import BaseModel, SecretStr
from virtual import FaultyCluster, entries, virtual

from coterie import App, CoterieError, Retry, step
from coterie._core.telemetry.log_output import LogFormatter
from coterie._ops.admin.run_details import show_run
from coterie.errors import InvalidConfiguration
from coterie.events import Topic
from coterie.services import client, service
from coterie.testing import Cluster

SECRET = "4f9a/1c77 e2b8"
TWICE = Retry(attempts=2, base_s=1)


@dataclass
class Login:
    user: str
    password: str


class Account(BaseModel):
    pin: SecretStr


class Rejected(CoterieError):
    pass


@dataclass(slots=True)
class Expired(Exception):
    refresh_token: str

    def __str__(self) -> str:
        return f"{self.refresh_token} has expired"


async def call_out(auth: str) -> None:
    raise OSError(f"cannot get /?auth={quote(auth, safe='')} with {auth!r}")


async def link(api_key: str) -> None:
    await call_out(api_key)


def shop(**options) -> tuple[App, dict]:
    app = App("shop", **options)
    app.error(Rejected)
    app.error(Expired)

    @app.task(retry=TWICE)
    async def in_a_cause(_user: str) -> None:
        raise OSError("no login") from ExceptionGroup("all", [Expired("a third 1c77")])

    @app.task
    async def in_a_field(_user: str) -> None:
        raise Expired("another 1c77")

    @app.task(retry=TWICE)
    async def by_name(access_token: str) -> None:
        await call_out(access_token)

    @app.task(retry=TWICE)
    async def by_type(account: Account) -> None:
        await call_out(account.pin.get_secret_value())

    @app.task(retry=TWICE)
    async def logged(login: Login) -> None:
        try:
            await call_out(login.password)
        except OSError:
            logging.getLogger("shop").exception("no luck")

    @app.task
    async def declared(token: str) -> None:
        raise Rejected(f"{token} is unknown")

    @app.workflow
    async def passed_on(token: str) -> None:
        await step(call_out, token, retry=TWICE)

    @app.workflow
    async def in_a_step(text: str) -> None:
        await step(link, text, retry=TWICE)

    @app.workflow
    async def with_a_bug(token: str) -> None:
        raise KeyError(token)

    starts = {
        by_type: Account(pin=SECRET),
        logged: Login("ada", SECRET),
        in_a_field: "ada",
        in_a_cause: "ada",
    }
    return app, dict.fromkeys((by_name, declared, passed_on, in_a_step, with_a_bug), SECRET) | starts


@pytest.fixture
def lines() -> list[str]:
    class Collecting(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            found.append(LogFormatter().format(record))

    found, handler = [], Collecting()
    logging.root.addHandler(handler)
    yield found
    logging.root.removeHandler(handler)


@virtual
async def test_the_errors_of_runs_do_not_show_secrets(lines: list[str]) -> None:
    app, starts = shop()
    async with FaultyCluster(app) as cluster:
        for work, argument in starts.items():
            run = await work.start(argument)
            with suppress(CoterieError, Expired):
                await run.result()
            stored = await work._definition.runs().read(run.path)
            page = await show_run(cluster.nodes[0].runtime, run.path)
            shown = [
                stored.progress.failed_attempts,
                str(stored.outcome.cause),
                stored.outcome.error,
                page.story,
            ]
            shown += [stored.outcome.traceback, page.traceback, page.steps, lines]
            assert "1c77" not in repr(shown), work
            assert "(secret)" in repr(shown), work
            lines.clear()


@virtual
async def test_the_errors_of_handlers_and_methods_do_not_show_secrets(lines: list[str]) -> None:
    app = App("shop")
    logins = Topic(app, "logins", Login)

    @logins.subscribe(group="link", retry=TWICE)
    async def handle(login: Login) -> None:
        await call_out(login.password)

    @service(app)
    class Accounts:
        async def link(self, user: str, token: str) -> None:
            await call_out(token)

    async with FaultyCluster(app):
        with pytest.raises(CoterieError) as raised:
            await client(app, Accounts).link("ada", SECRET)
        lines.append(str(raised.value))
        del raised
        await logins.publish(Login("ada", SECRET))
        async for letter in logins.dead_letters.read(start="earliest"):
            lines.append(repr(letter.headers))
            break
    assert "(secret)" in lines[-1]
    assert "1c77" not in "".join(lines)


@virtual
async def test_a_payload_codec_encodes_the_errors_of_runs() -> None:
    app = App("clinic", payload_codec=Encrypting())

    @app.task(retry=Retry(attempts=2, base_s=100, longest_s=100))
    async def treat(illness: str) -> None:
        raise LookupError(f"no cure for {illness}")

    async def examine(illness: str) -> None:
        raise LookupError(f"no cure for {illness}")

    @app.workflow
    async def admit(illness: str, how: str) -> None:
        if how == "bug":
            raise KeyError(illness)
        await (
            step(treat, illness) if how == "child" else step(examine, illness, retry=treat._definition.retry)
        )

    async with FaultyCluster(app) as cluster:
        runs = [await admit.start("measles", how) for how in ("bug", "child", "step")]
        for _ in range(30):
            await asyncio.sleep(5)
            assert [each.key for each in await entries(cluster.store, app) if b"measles" in each.value] == []
        for run in runs:
            with pytest.raises(CoterieError, match="measles"):
                await run.result()
            assert "measles" in (await show_run(cluster.nodes[0].runtime, run.path)).story


@virtual
async def test_a_payload_codec_encodes_the_errors_in_dead_letters_and_stored_schedules() -> None:
    app = App("clinic", payload_codec=Encrypting())
    cases = Topic(app, "cases", str)

    @cases.subscribe(group="doctors", retry=TWICE)
    async def examine(illness: str) -> None:
        raise LookupError(f"no cure for {illness}")

    @app.task(retry=TWICE)
    async def treat(illness: str) -> None:
        raise LookupError(f"no cure for {illness}")

    rounds = app.schedules(treat)
    async with FaultyCluster(app) as cluster:
        await cases.publish("measles")
        await rounds.add("ward", "measles", every_s=10)
        await asyncio.sleep(60)
        async for letter in cases.dead_letters.read(start="earliest"):
            assert letter.headers["error"] == "LookupError: no cure for measles"
            break
        stored = await cluster.nodes[0].runtime.ports.log.read(cases.dead_letters._binding().name, 0, 0)
        assert "measles" not in repr(stored)
        assert [each.key for each in await entries(cluster.store, app) if b"measles" in each.value] == []


async def test_a_process_without_the_codec_of_its_app_is_refused(tmp_path) -> None:
    engine = f"sqlite:///{tmp_path}/clinic.db"
    for options in ({}, {"payload_codec": Encrypting()}):
        async with App("clinic", **options).connect(engine=engine):
            pass
    with pytest.raises(InvalidConfiguration, match="would write plain text"):
        async with App("clinic").connect(engine=engine):
            pass


async def test_another_app_on_the_engine_needs_no_codec_and_a_codec_may_stop_encrypting(tmp_path) -> None:
    class Decrypting(Encrypting):
        def encode(self, payload: bytes) -> bytes:
            return b"plain " + payload

        def decode(self, stored: bytes) -> bytes:
            return stored.removeprefix(b"plain ") if stored.startswith(b"plain ") else super().decode(stored)

    for name, options, visits in (
        ("clinic", {"payload_codec": Encrypting()}, 1),
        ("clinic2", {}, 1),
        ("clinic", {"payload_codec": Decrypting()}, 2),
    ):
        app = App(name, **options)
        counts = app.map("visits", int)
        async with app.connect(engine=f"sqlite:///{tmp_path}/clinic.db"):
            assert await counts.update("ada", lambda count: count + 1, default=0) == visits


@virtual
async def test_inputs_of_maps_bytes_urls_and_replays_do_not_show_secrets(lines: list[str]) -> None:
    app, starts = shop()
    by_name, with_a_bug = (
        next(each for each in starts if name in repr(each)) for name in ("by_name", "a_bug")
    )

    @app.task(retry=TWICE)
    async def connect(api_key: bytes, url: str) -> None:
        raise OSError(api_key, url.partition("@")[0].rpartition(":")[2])

    async with FaultyCluster(app) as cluster:
        batch = await by_name.map([SECRET])
        shown = [str(each) async for each in batch.results()]
        for run in (
            await connect.start(b"1c77-bytes", "db://ada:1c77-url@host"),
            await with_a_bug.start(SECRET),
        ):
            with pytest.raises(CoterieError) as raised:
                await run.result()
            shown += [str(raised.value), str((await show_run(cluster.nodes[0].runtime, run.path)).problem)]
    assert "(secret)" in shown[0]
    assert [text for text in shown + lines if "1c77" in text] == []


async def test_an_error_that_a_thread_of_a_task_logs_shows_no_secret(lines: list[str]) -> None:
    app = App("shop")

    def log_an_error(text: str) -> None:
        logging.getLogger("shop").error("no luck", exc_info=OSError(text))

    @app.task
    def on_a_thread(token: str) -> None:
        thread = threading.Thread(target=log_an_error, args=(token,))
        thread.start()
        thread.join()

    async with Cluster(app, nodes=1):
        await on_a_thread("thread-4f9a")
    assert [line.endswith("OSError: (secret)") for line in lines if "no luck" in line] == [True]
