"""Attacks on HTTPS, the wire and backups, against `coterie run` in a namespace.

The other files of this folder try more variants on loopback.
"""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator
from contextvars import Context
from pathlib import Path

import attacked_bank as bank
import httpx
import pytest
from aiohttp import web as server
from attack_hosts import HTTP_PORT, PORT, Hosts
from authority import Authority
from guarded_shop import bearer
from identity_provider import NEW, Provider, forgeries
from lab.servers.linux import entered
from lab.servers.tls import make_certificates
from payload_codecs import Encrypting

from coterie import App, Principal
from coterie._core.kernel.runtime import Runtime
from coterie._core.node import NodeConfig
from coterie._ops.http.api_keys import ApiKeys
from coterie.errors import CorruptData, Unavailable
from coterie.peers import PeersBlock

pytestmark = pytest.mark.nightly

SETTINGS = """
[gateway]
certificate = "{web.certificate}"
private_key = "{web.key}"
client_ca = "{web.ca}"
api_keys = true
login = true
heartbeat_s = 0.2
oidc = {{ issuer = "{issuer}", audience = "shop" }}
"""


class Site:
    """The bank on `one`, its identity provider on `two`, and the HTTPS clients `honest` and `attacker`."""

    def __init__(self, hosts: Hosts, operator: Runtime) -> None:
        self.hosts, self.operator, self.provider = hosts, operator, Provider()
        self.authority = Authority.create(time.time())
        self.runner = server.ServerRunner(server.Server(self.provider.answer))

    async def start(self, monkeypatch: pytest.MonkeyPatch) -> None:
        hosts, address = self.hosts, self.hosts.network.address
        self.web = await make_certificates(hosts.directory / "web", [address("one"), address("two")])
        monkeypatch.setenv("SSL_CERT_FILE", str(self.web.ca))
        monkeypatch.setenv("no_proxy", "*")
        sock, context = hosts.socket("two"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        sock.bind((address("two"), HTTP_PORT))
        context.load_cert_chain(self.web.certificate, self.web.key)
        await self.runner.setup()
        await server.SockSite(self.runner, sock, ssl_context=context).start()
        self.provider.url = f"https://{address('two')}:{HTTP_PORT}/"
        await self.node("one")
        self.honest = await hosts.http("client", "one", self.web.client_context())
        self.attacker = await hosts.http("attacker", "one", ssl.create_default_context())

    async def node(self, host: str) -> None:
        hosts, certificates = self.hosts, self.issue("bank", host)
        settings = SETTINGS.format(web=self.web, issuer=self.provider.url)
        (hosts.directory / host / "coterie.toml").write_text(settings)
        http = f"{hosts.network.address(host)}:{HTTP_PORT}"
        await hosts.node(host, http=http, certificates=certificates)

    def issue(self, app: str, host: str) -> str:
        folder = self.hosts.directory / host / app
        self.authority.issue_files(folder, app, host, time.time())
        return str(folder)

    async def key(self, ttl_s: float = 3600) -> str:
        return await ApiKeys(self.operator).create(Principal("service", "x"), ttl_s)

    async def call(self, method: str, **arguments: str) -> httpx.Response:
        headers = bearer(await self.key()) | {"Coterie-Timeout": "60"}
        return await self.honest.post(f"/Bank/{method}", json=arguments, headers=headers)


@pytest.fixture
async def site(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    hosts.program = bank.__file__
    async with App("bank").connect(hosts.settings["engine"]) as connection:
        made = Site(hosts, connection.runtime)
        await made.start(monkeypatch)
        yield made
        await made.runner.cleanup()
    assert "Traceback" not in hosts.log("one")


async def test_forged_old_and_foreign_credentials_are_refused(site: Site, tmp_path: Path) -> None:
    async def who(token: str, method: str = "who") -> httpx.Response:
        return await site.attacker.post(f"/Bank/{method}", headers=bearer(token))

    for forged, reason in [*forgeries(site.provider), (await site.key(-1), "expired")] * 5:
        answer = await who(forged)
        assert (answer.status_code, reason in answer.json()["detail"]) == (401, True), reason
    assert (await who(site.provider.token())).json() == "user:ada"
    assert (await who(site.provider.token(), "private")).status_code == 403
    assert (await who(site.provider.token(sub="eve", roles=["customer"]))).status_code == 403

    key = await site.key()
    async with site.attacker.stream("POST", "/Bank/follow", headers=bearer(key)) as stream:
        await ApiKeys(site.operator).revoke(key.split("_")[1])
        assert b"revoked" in await stream.aread()
    assert (await who(key)).status_code == 401

    foreign = (await make_certificates(tmp_path / "foreign", [])).client_context()
    foreign.load_verify_locations(site.web.ca)
    impostor = await site.hosts.http("attacker", "one", foreign)
    for _ in range(5):
        with pytest.raises((httpx.TransportError, ssl.SSLError)):
            await impostor.post("/Bank/who")
    assert (await site.honest.post("/Bank/who")).json() == "cert:localhost"
    assert await site.hosts.logged("one", "HTTPS handshake failed") == 1
    assert (
        await site.hosts.logged("one", "another audience") <= 2
    )  # A repeated denial is logged once a minute.

    old, site.provider.keys = site.provider.token(), [NEW]
    assert (await who(old)).is_success
    while not (await who(site.provider.token(NEW))).is_success:
        await asyncio.sleep(1)  # The node fetches keys at most every 30 s.
    assert "does not publish" in (await who(old)).json()["detail"]


async def test_a_page_of_another_site_cannot_use_a_session(site: Site) -> None:
    link = await ApiKeys(site.operator, "login link").create(Principal("user", "ada"), 600)
    await site.honest.post("/login/link", headers=bearer(link))  # Now it has a cookie and a certificate.
    assert (await site.attacker.post("/login/link", headers=bearer(link))).status_code == 403
    evil = f"https://{site.hosts.network.address('attacker')}"
    for page in ({"Origin": evil}, {"Origin": "null"}, {"Sec-Fetch-Site": "cross-site"}):
        for path in ("/Bank/who", "/logout"):
            answer = await site.honest.post(path, headers=page)
            assert (answer.status_code, answer.headers.get("access-control-allow-origin")) == (403, None)
    own = {"Origin": str(site.honest.base_url), "Sec-Fetch-Site": "same-origin"}
    assert (await site.honest.post("/Bank/who", headers=own)).json() == "user:ada"


async def test_another_app_of_the_same_ca_gets_nothing_over_the_wire(site: Site) -> None:
    at, web = f"{site.hosts.network.address('one')}:{PORT}", App("web")
    web.use(PeersBlock)
    certificates = site.issue("web", "attacker")
    config = NodeConfig(engine="memory:", http="off", certificates=certificates, tls_members="*")
    with entered(site.hosts.network.of("attacker")):
        async with web.connect(config=config) as connection:
            for target in ("Bank.who", "Bank.private"):
                with pytest.raises(Unavailable, match="web/node/attacker is not among the members of"):
                    await connection.runtime.channels[at].request(target, b"\x90", timeout_s=60)


async def test_a_stolen_backup_is_unreadable_without_the_key(site: Site) -> None:
    hosts, loot = site.hosts, site.hosts.directory / "attacker"
    assert (await site.call("put", key="lovelace", what="gold bars")).is_success
    loot.mkdir()
    for name in ("vault.db", "vault.db-wal"):  # Closing them in this process would drop SQLite's locks.
        hosts.run("attacker", f"cp {hosts.directory / name} {loot}")
    disk = b"".join(each.read_bytes() for each in loot.glob("vault.db*"))
    assert (b"lovelace" in disk, b"gold bars" in disk) == (True, False)
    thief = App("bank", payload_codec=Encrypting("g"))
    boxes = thief.map("boxes", str)

    async def steal() -> None:
        async with thief.connect(f"sqlite:///{loot}/vault.db"):
            await boxes.get("lovelace")

    with pytest.raises(CorruptData, match="cannot decode"):
        await asyncio.create_task(steal(), context=Context())  # Outside the bank's own connection.
