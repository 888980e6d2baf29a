"""ZooKeeper and Consul say what is wrong with a URL, a login, a certificate, their data or a commit."""

import asyncio
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import cache
from itertools import count
from pathlib import Path
from struct import pack
from typing import Any
from urllib.parse import urlencode

import pytest
from lab import servers as lab
from lab.servers.consul import Consul
from lab.servers.network import reserve_port
from lab.servers.tls import make_certificates
from safeguards.wrapping import around
from small_kit import LOGINS, SECRET, SERVERS, change_znodes, client, tell_consul, tell_zookeeper

from coterie import App
from coterie._core.ports import Store
from coterie._core.ports.store import Check, Commit, Put
from coterie.engines.consul.client import ConsulClient
from coterie.engines.zookeeper.messages import ANY, create, put, sized
from coterie.errors import (
    CorruptData,
    CoterieError,
    InvalidConfiguration,
    Outcome,
    PermissionDenied,
    TooLarge,
    Unavailable,
)

pytestmark = pytest.mark.ci

WRONG = "wrong-secret"
SET_ACL, READ, ADMIN = 7, 1, 16
numbers = count()
on_both = pytest.mark.parametrize("place", SERVERS, indirect=True)
on_zookeeper = pytest.mark.parametrize("place", ["zookeeper"], indirect=True)
on_consul = pytest.mark.parametrize("place", ["consul"], indirect=True)


@dataclass(frozen=True)
class Place:
    """A new prefix on a server that wants a login and a certificate."""

    name: str
    cluster: lab.Cluster
    prefix: str

    @property
    def url(self) -> str:
        return f"{self.cluster.engine_url}&prefix={self.prefix}"


@pytest.fixture(scope="module")
def started() -> Iterator[Callable[[str], lab.Cluster]]:
    with asyncio.Runner() as runner, ExitStack() as stack:

        @cache
        def start(name: str) -> lab.Cluster:
            cluster = runner.run(lab.start(name, tls=True, **LOGINS[name]).__aenter__())
            stack.callback(lambda: runner.run(cluster.__aexit__(None, None, None)))
            return cluster

        yield start


@pytest.fixture
def place(request: pytest.FixtureRequest, started: Callable[[str], lab.Cluster]) -> Place:
    return Place(request.param, started(request.param), f"place{next(numbers)}")


async def refused(url: str, kind: type[CoterieError], match: str) -> CoterieError:
    """Return why the engine does not open. Neither that nor its causes show a secret."""
    with pytest.raises(kind, match=match) as caught:
        async with client(url):
            pass
    told = "".join(traceback.format_exception(caught.value))
    assert SECRET not in told
    assert WRONG not in told
    return caught.value


async def assert_all_is_denied(store: Store, *, reads: bool = True) -> None:
    """The key `a` exists. A denial must not look like an absent key, or like another version."""
    for check in ((), (Check("a", 0),), (Check("b", 0),)) if reads else ((), (Check("b", 0),)):
        with pytest.raises(PermissionDenied):
            await store.commit(Commit((Put("a", b"2"),), checks=check))
    with pytest.raises(PermissionDenied):
        await store.commit(Commit((), ("a",)))
    with pytest.raises(PermissionDenied):
        await store.grant(10)
    if reads:
        with pytest.raises(PermissionDenied):
            await store.get("a")
        with pytest.raises(PermissionDenied):
            await store.scan("")
        with pytest.raises(PermissionDenied):
            async with store.watch("") as watch:
                await anext(watch)


@pytest.mark.parametrize("name", SERVERS)
@pytest.mark.parametrize(
    ("rest", "complaint"),
    [
        ("", "must name at least one"),
        (f"ann:{SECRET}@", "must name a server"),
        (f"ann:{SECRET}@host/shop", "must name at least one"),
        (f"ann:{SECRET}@host:port", "invalid server address"),
        (f"ann:{SECRET}@a..b", "invalid server address"),
        (f"ann:{SECRET}@host:70000", "at most 65535"),
        (f"ann:{SECRET}/more@host", "cannot be parsed"),
        (f"ann:{SECRET}@host?prefx=shop", "prefx"),
        (f"ann:{SECRET}@host?prefix=a/b", "letters, digits and dashes"),
        (f"ann:{SECRET}@host?timeout_s=soon", "timeout_s"),
        (f"ann:{SECRET}@host?cert_file=mine.pem", "set together"),
        (f"ann:{SECRET}@host?ca_file=missing.pem", "cannot be read"),
    ],
)
async def test_a_wrong_url_is_refused(name: str, rest: str, complaint: str) -> None:
    await refused(f"{name}://{rest}", InvalidConfiguration, complaint)


async def test_incomplete_credentials_are_refused() -> None:
    await refused(f"zookeeper://:{SECRET}@host", InvalidConfiguration, "but no user")
    await refused(f"consul://{SECRET}@host", InvalidConfiguration, "must follow a colon")


@pytest.mark.parametrize("name", SERVERS)
async def test_a_server_that_only_echoes_is_not_taken_for_the_engine(name: str) -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(1024):
                writer.write(data)

    async with await asyncio.start_server(echo, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        await refused(f"{name}://127.0.0.1:{port}?timeout_s=0.5", Unavailable, str(port))


@pytest.mark.parametrize("name", SERVERS)
async def test_an_unreachable_address_is_named_in_the_error(name: str) -> None:
    with ExitStack() as stack:
        port = reserve_port(reserved := [])
        for each in reserved:
            stack.enter_context(each)
        error = await refused(f"{name}://ann:{SECRET}@127.0.0.1:{port}?timeout_s=0.5", Unavailable, str(port))
    assert error.outcome is Outcome.NOT_APPLIED


@pytest.mark.nightly
@pytest.mark.servers
@pytest.mark.parametrize("name", SERVERS)
async def test_only_the_right_login_opens_the_store(name: str) -> None:
    """Without TLS, since ZooKeeper takes a client's certificate for a second login."""
    async with (
        lab.start(name, **LOGINS[name]) as cluster,
        client(url := f"{cluster.url}?prefix=shop") as store,
    ):
        await store.commit(Commit((Put("a", b"1"),)))
        await refused(url.replace(SECRET, WRONG), PermissionDenied, "shop")
        await refused(url.replace(cluster.driver.login(), ""), PermissionDenied, "shop")
        assert (await store.get("a")).value == b"1"


@pytest.mark.nightly
@pytest.mark.servers("zookeeper")
async def test_clients_with_and_without_a_login_share_no_prefix() -> None:
    async with lab.start("zookeeper") as cluster:
        without, with_login = cluster.url, cluster.url.replace("://", f"://ann:{SECRET}@")
        async with client(f"{without}?prefix=open"), client(f"{with_login}?prefix=closed"):
            await refused(f"{with_login}?prefix=open", InvalidConfiguration, "open to all")
            await refused(f"{without}?prefix=closed", PermissionDenied, "closed")


@pytest.mark.nightly
@pytest.mark.servers
@on_both
async def test_only_the_right_certificates_open_the_store(place: Place, tmp_path: Path) -> None:
    url, made, foreign = place.cluster.url, place.cluster.certificates, await make_certificates(tmp_path, [])
    assert made is not None
    await refused(url, InvalidConfiguration, "is not trusted")
    await refused(f"{url}?{foreign.query()}", InvalidConfiguration, "is not trusted")
    trusting = {"ca_file": made.ca, "timeout_s": 3}
    for own in ({}, {"cert_file": foreign.certificate, "key_file": foreign.key}):
        await refused(f"{url}?{urlencode(trusting | own)}", Unavailable, "certificate")
    await refused(url.replace("s://", "://") + "?timeout_s=3", CoterieError, "TLS")


@pytest.mark.nightly
@pytest.mark.servers
@on_consul
@pytest.mark.parametrize("left", ["deny", "read"])
async def test_a_token_needs_its_prefix_and_nothing_else(place: Place, left: str) -> None:
    def policy(right: str) -> dict[str, str]:
        return {"Name": place.prefix, "Rules": f'key_prefix "{place.prefix}/" {{ policy = "{right}" }}'}

    made = await tell_consul(place.cluster, "acl/policy", json=policy("write"))
    token = await tell_consul(place.cluster, "acl/token", json={"Policies": [{"ID": made["ID"]}]})
    url = place.url.replace(SECRET, token["SecretID"])
    await refused(f"{url}-other", PermissionDenied, "key_prefix")
    async with client(url) as store:
        await store.commit(Commit((Put("a", b"1", await store.grant(300)),)))
        await tell_consul(place.cluster, f"acl/policy/{made['ID']}", json=policy(left))
        await assert_all_is_denied(store, reads=left == "deny")


@pytest.mark.nightly
@pytest.mark.servers
@on_consul
async def test_a_token_that_may_not_ask_whether_consul_keeps_its_data_is_accepted(place: Place) -> None:
    policy = {"Name": place.prefix, "Rules": f'key_prefix "{place.prefix}/" {{ policy = "write" }}'}
    made = await tell_consul(place.cluster, "acl/policy", json=policy)
    token = await tell_consul(place.cluster, "acl/token", json={"Policies": [{"ID": made["ID"]}]})
    app = App("shop")
    stock = app.map("stock", int)
    async with app.connect(place.url.replace(SECRET, token["SecretID"])):
        await stock.put("tea", 1)


@pytest.mark.nightly
@pytest.mark.servers("consul")
async def test_a_development_server_is_refused_unless_data_loss_is_accepted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    command = Consul.command

    async def in_memory(driver: Consul, member: Any) -> list[str]:
        return [*await command(driver, member), "-dev", "-grpc-port=-1"]

    monkeypatch.setattr(Consul, "command", in_memory)
    app = App("shop")
    stock = app.map("stock", int)
    async with lab.start("consul", settings={"bootstrap_expect": "0"}) as cluster:
        with pytest.raises(InvalidConfiguration, match=r"-dev.*COTERIE_DATA_LOSS=accept"):
            await app.connect(cluster.url).__aenter__()
        monkeypatch.setenv("COTERIE_DATA_LOSS", "accept")
        async with app.connect(cluster.url):
            await stock.put("tea", 1)


@pytest.mark.nightly
@pytest.mark.servers
@on_zookeeper
@pytest.mark.parametrize("left", [ADMIN, ADMIN | READ], ids=["nothing", "read"])
async def test_znodes_without_read_permission_are_not_reported_as_absent(place: Place, left: int) -> None:
    async with client(place.url) as store:
        await store.commit(Commit((Put("a", b"1"),)))
        rights = pack(">ii", 1, left) + sized("auth") + sized("") + pack(">i", ANY)
        for path in ("", "/k", "/k/=a"):
            await tell_zookeeper(place.cluster, SET_ACL, sized(f"/{place.prefix}{path}") + rights)
        await assert_all_is_denied(store, reads=left == ADMIN)


@pytest.mark.nightly
@pytest.mark.servers
@on_both
@pytest.mark.parametrize("name", ["settings", "r", "routes/a"])
async def test_a_prefix_used_by_another_program_is_refused(place: Place, name: str) -> None:
    if place.name == "consul":
        await tell_consul(place.cluster, f"kv/{place.prefix}/{name}", data=b"theirs")
    else:
        paths = (f"/{place.prefix}", f"/{place.prefix}/{name.replace('/', '-')}")
        await change_znodes(place.cluster, *(create(path, b"theirs", private=False) for path in paths))
    for _ in range(2):  # The first attempt leaves no mark that the second would trust.
        await refused(place.url, CorruptData, "another prefix")


@pytest.mark.nightly
@pytest.mark.servers
@on_both
async def test_foreign_data_among_the_keys_and_another_format_are_refused(place: Place) -> None:
    async with client(place.url) as store:
        if place.name == "consul":
            await tell_consul(place.cluster, f"kv/{place.prefix}/keys", data=b"theirs")
            await tell_consul(place.cluster, f"kv/{place.prefix}/v.", data=bytes(8) + b"99")
        else:
            foreign = create(f"/{place.prefix}/k/=keys", b"theirs", private=False)
            await change_znodes(place.cluster, foreign, put(f"/{place.prefix}/v/=", bytes(16) + b"99"))
        with pytest.raises(CorruptData):
            await store.scan("")
        await store.commit(Commit((Put("held", b"", lease := await store.grant(30)),)))
        await store.revoke(lease)
        assert await store.get("held") is None
    await refused(place.url, CorruptData, "format b'99'")


@pytest.mark.nightly
@pytest.mark.servers
@on_consul
async def test_a_watch_does_not_busy_poll_after_another_program_has_written(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[str] = []

    @around(monkeypatch, ConsulClient, "request")
    async def _(ask: Any, self: ConsulClient, path: str, *body: bytes, **options: float) -> Any:
        asked.append(path)
        return await ask(self, path, *body, **options)

    async with client(place.url) as store, store.watch("empty/") as watch:
        await anext(watch)
        await tell_consul(place.cluster, f"kv/not-{place.prefix}", data=b"theirs")
        following = asyncio.ensure_future(anext(watch))
        await asyncio.sleep(2)
        assert sum(path.startswith("kv/") for path in asked) <= 5
        await store.commit(Commit((Put("empty/a", b"1"),)))
        assert [each.key for each in (await following).changes] == ["empty/a"]


@pytest.mark.nightly
@pytest.mark.servers
@on_both
async def test_a_commit_that_is_too_large_changes_nothing(place: Place) -> None:
    async with client(place.url) as store:
        most, keys = store.guarantees.max_value_bytes, store.guarantees.max_commit_keys
        for sizes in ([most + 1], [most] * 2, [most] * 30, [1] * (keys + 1)):
            with pytest.raises(TooLarge) as caught:
                await store.commit(Commit(tuple(Put(str(n), bytes(size)) for n, size in enumerate(sizes))))
            assert caught.value.outcome is Outcome.NOT_APPLIED
        assert (await store.scan("")).entries == ()
        await store.commit(Commit((Put("large", bytes(most)),)))
        await store.commit(Commit(tuple(Put(str(n), b"") for n in range(keys))))
        assert len((await store.scan("")).entries) == keys + 1
