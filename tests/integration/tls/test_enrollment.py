"""What the CA grants and refuses, and what a node says about its certificate."""

from __future__ import annotations

import asyncio
import hashlib
import json
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from coterie import App
from coterie.cli import main
from coterie.errors import InvalidArgument, InvalidConfiguration, PermissionDenied, Unavailable
from coterie.gateway.admin.doctor import doctor
from coterie.node import Node, NodeConfig
from coterie.ports.store import Commit, Put
from coterie.ports.system import SystemClock, SystemEntropy
from coterie.security.pki import enrollment
from coterie.security.pki.authority import Authority, JoinToken
from coterie.security.pki.certificates import Root, parse_pem
from coterie.security.pki.credentials import FileCredentials

DAY, ENTROPY, CLOCK = 86400, SystemEntropy(), SystemClock()
app = App("shop")


class Site:
    """A CA, and nodes on one SQLite file."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.stack = AsyncExitStack()
        self.authority = Authority.create(time.time() - 30 * DAY, ENTROPY)
        self.authority.save(directory / "ca")

    def issue(self, name: str, age_s: float = 0, *, app: str = "shop") -> FileCredentials:
        self.authority.issue_files(self.directory / name, app, name, time.time() - age_s, ENTROPY)
        return FileCredentials(self.directory / name, clock=CLOCK)

    async def node(self, name: str, **options: Any) -> Node:
        places = {"data": str(self.directory), "certificates": str(self.directory / name)}
        node = Node(app, NodeConfig(name=name, http="off", **places, **options))
        await node.start()
        self.stack.push_async_callback(node.close)
        return node

    async def start(self) -> None:
        self.issue("issuer")
        self.issuer = await self.node("issuer", ca=str(self.directory / "ca"))
        self.store = self.issuer.runtime.ports.store
        self.enrollment = enrollment.Enrollment(self.issuer.runtime)

    async def token(self, *, uses: int = 1, left_s: float = 600, app: str = "shop") -> JoinToken:
        token = self.authority.token(app, "web-*", uses, time.time() + left_s, ENTROPY)
        await self.enrollment.register(token.claims)
        return JoinToken.parse(token.reveal())

    async def join(self, token: JoinToken, name: str = "web-1") -> None:
        await self.enrollment.join(token, name, self.directory / name)


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    made = Site(tmp_path)
    async with made.stack:
        await made.start()
        yield made


async def warning(node: Node, text: str) -> None:
    while text not in node.facts().blocks["tls"].get("warning", ""):
        await asyncio.sleep(0.05)


async def test_a_host_may_repeat_its_join_and_no_secret_reaches_the_store(site: Site) -> None:
    token = await site.token()
    for _ in range(2):
        await site.join(token)
    facts = (await site.node("web-1")).facts().blocks["tls"]
    assert facts["identity"] == "spiffe://coterie/app/shop/node/web-1"
    assert "warning" not in facts
    audited = {
        (e.who, e.target) async for _, link in site.enrollment.audit.newest_first() for e in link.events
    }
    assert audited == {(f"token:{token.claims.id}", "web-1")}
    assert (site.directory / "web-1/tls.key").stat().st_mode & 0o077 == 0
    assert token.secret not in (site.directory / "shop.db-wal").read_bytes()
    with pytest.raises(PermissionDenied, match="used up"):
        await site.enrollment.join(token, "web-1", site.directory / "another key")


async def test_two_issuers_count_the_uses_of_a_token_together(site: Site) -> None:
    site.issue("second")
    await site.node("second", ca=str(site.directory / "ca"))
    token = await site.token(uses=3)
    results = await asyncio.gather(*(site.join(token, f"web-{n}") for n in range(10)), return_exceptions=True)
    assert sorted(map(str, results)) == ["None"] * 3 + ["the CA refused: the token is used up"] * 7


async def test_the_issuer_logs_a_refusal_once(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    await site.enrollment.deny("spiffe://coterie/app/shop/node/stolen")
    for _ in range(3):
        with pytest.raises(PermissionDenied):
            await site.enrollment.renew(site.issue("stolen"))
    assert caplog.text.count("stolen was revoked") == 1


async def test_bad_tokens(site: Site) -> None:
    await site.store.commit(Commit(puts=(Put("shop/ca/request/junk", b"\xc1"),)))
    good = await site.token()
    await site.enrollment.deny("spiffe://coterie/app/shop/node/web-9")
    for token, name, why in (
        (await site.token(left_s=-5), "web-1", "expired at"),
        (await site.token(app="blog"), "web-1", "for the app 'blog'"),
        (replace(good, claims=replace(good.claims, names="*")), "db", "not from this CA"),
        (good, "db", "not for 'db'"),
        (good, "web-9", "revoked"),
        (replace(good, root=Root.derive("another key").key.public), "web-1", "not signed by a root"),
    ):
        with pytest.raises(PermissionDenied, match=why):
            await site.join(token, name)
        assert not (site.directory / name / "tls.crt").exists()
    with pytest.raises(InvalidArgument, match="only a part of one"):
        JoinToken.parse(good.reveal()[:-9])
    with pytest.raises(InvalidArgument, match="letters"):
        await site.join(good, "web-/../db")


async def test_a_token_works_only_while_it_is_listed(site: Site) -> None:
    await site.token(left_s=-8 * DAY)
    token = await site.token(uses=3)
    await site.join(token)
    assert [(each.claims, len(each.hosts)) for each in await site.enrollment.tokens()] == [(token.claims, 1)]
    await site.enrollment.revoke(token.claims.id)
    assert not await site.enrollment.tokens()
    for each in (token, site.authority.token("shop", "*", 1, time.time() + DAY, ENTROPY)):
        with pytest.raises(PermissionDenied, match="revoked"):
            await site.join(each, "web-2")


async def test_any_host_can_deny_and_learns_when_it_hit_nobody(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def deny(name: str, data: Path) -> Any:
        options = ["--data", str(data), "--certificates", str(site.issue("laptop").directory), "--json"]
        await asyncio.to_thread(main, ["ca", "deny", "shop", name, *options])
        return json.loads(capsys.readouterr().out)["warning"]

    monkeypatch.setattr("coterie.cli.options.load_app", lambda _: app)
    assert "check the name" in await deny("isuer", site.directory)
    assert "the right --engine" in await deny("issuer", site.directory / "elsewhere")
    assert not await deny("issuer", site.directory)


async def test_bad_renewals(site: Site) -> None:
    await site.enrollment.deny("spiffe://coterie/app/shop/node/stolen")
    for credentials, why in (
        (site.issue("stolen"), "revoked"),
        (site.issue("blogger", app="blog"), "not a node of the app"),
        (Site(site.directory / "other").issue("a"), "not from a current root"),
    ):
        with pytest.raises(PermissionDenied, match=why):
            await site.enrollment.renew(credentials)
    with pytest.raises(InvalidConfiguration, match="revoked"):
        await site.node("stolen")


async def test_a_host_that_slept_past_its_expiry_comes_back_within_a_week(site: Site) -> None:
    site.issue("short", 7 * DAY)
    assert not (await site.node("short")).ready()
    site.issue("long", 9 * DAY)
    with pytest.raises(InvalidConfiguration, match=r"expired at .* join again"):
        await site.node("long")


async def test_an_outdated_issuer_is_silent_and_the_status_says_so(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(enrollment, "_ANSWER_S", 0.3)
    await site.enrollment.publish(site.authority.roll(time.time(), ENTROPY))
    with pytest.raises(Unavailable, match="no issuer answered"):
        await site.join(await site.token())
    site.issue("old", 0.9 * DAY)
    node = await site.node("old")
    await warning(node, "renewal failed: no issuer answered")
    await warning(node, "less than a quarter of its lifetime")
    await warning(site.issuer, "is outdated")
    assert ("certificate", ("old",)) in [(f.check, f.subjects) for f in (await doctor(node.runtime)).findings]


async def test_a_root_near_its_end_is_reported_and_not_outlived(site: Site) -> None:
    root = replace(site.authority.roots[0], not_after=int(time.time()) + 7200)
    site.authority = replace(site.authority, roots=(root,))
    assert parse_pem(site.issue("a").chain).not_after == root.not_after
    await warning(await site.node("a"), "the newest root expires at")


def test_each_guess_at_a_weak_key_costs_scrypt() -> None:
    weak = "correct horse battery"
    cost: dict[str, Any] = {"n": 32768, "r": 8, "p": 1, "maxmem": 1 << 26, "dklen": 32}
    assert Root.derive(weak).key.seed == hashlib.scrypt(weak.encode(), salt=b"coterie cluster root 1", **cost)
