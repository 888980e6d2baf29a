"""Logins with OIDC, in Chromium. The gateway takes only bearer tokens, so a proxy signs users in."""

import time
from collections.abc import Iterator

import httpx
import pytest
from console_lab import PATIENCE_S, Shop, act, button, chromium, panel, row, running_shop, wait_until
from playwright.sync_api import Page, expect
from single_sign_on import LoginProvider, LoginProxy, serving

pytestmark = [pytest.mark.nightly, pytest.mark.servers("browser")]

SHOP = """
from coterie import App, Retry
from coterie.access import Role, grant
from coterie.events import Topic

app = App("shop")
grant(app, Role("oncall", "coterie:console", "coterie:operate"), to=["group:oncall"])
grant(app, Role("support", "coterie:console"), to=["group:support"])
orders = Topic(app, "orders", str, partitions=1)

@orders.subscribe(group="mail", retry=Retry(attempts=1))
async def mail(_order: str) -> None:
    raise KeyError("vat")

@app.task
async def buy() -> None:
    await orders.publish("a personal order", key="tea")

if __name__ == "__main__":
    buy.sync.start().result()
"""


@pytest.fixture(scope="module")
def provider() -> Iterator[LoginProvider]:
    provider = LoginProvider()
    with serving(provider.respond) as provider.url:
        yield provider


@pytest.fixture(scope="module")
def shop(provider: LoginProvider, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder = tmp_path_factory.mktemp("oidc")
    (folder / "shop.py").write_text(SHOP)
    (folder / "coterie.toml").write_text(f'[gateway.oidc]\nissuer = "{provider.url}"\naudience = "shop"\n')
    with running_shop(folder, 1) as shop:
        shop.shell("python shop.py")
        yield shop


@pytest.fixture
def proxy(provider: LoginProvider, shop: Shop) -> Iterator[LoginProxy]:
    with httpx.Client(base_url=shop.url(), timeout=PATIENCE_S) as node:
        yield LoginProxy(provider.url, node)


@pytest.fixture
def page(proxy: LoginProxy) -> Iterator[Page]:
    """An empty page, whose base URL is the console behind the proxy."""
    with serving(proxy.respond) as url, chromium() as browser:
        page = browser.new_page(base_url=f"{url}console/")
        page.set_default_timeout(1000 * PATIENCE_S)
        yield page


def sign_in(page: Page, user: str) -> None:
    page.goto("")
    page.get_by_label("User").fill(user)
    button(page, "Sign in").click()


def test_an_operator_signs_in_and_is_named_in_the_audit_log(page: Page, shop: Shop) -> None:
    sign_in(page, "ada")
    expect(page.locator(".bottom")).to_contain_text("user:ada")
    asked = set()
    page.on("request", lambda request: asked.add(request.url.rpartition("/")[2]))
    page.get_by_role("link", name="Topics").click()
    expect(button(panel(page, "Dead letters"), "Show values")).to_be_visible()
    assert "dead_letters" not in asked
    button(page, "Show values").click()
    expect(panel(page, "Event tea")).to_contain_text("a personal order")
    page.get_by_role("link", name="Queues").click()
    for label in "Pause", "Resume":
        act(row(page, "default"), label, Reason=f"{label} for the drill")
    for text in "dead-letters show", "Pause for the drill", "Resume for the drill":
        [line, *_] = wait_until(lambda text=text: [it for it in shop.printed().splitlines() if text in it])
        assert "user:ada" in line


def test_an_observer_gets_neither_buttons_nor_values(page: Page) -> None:
    sign_in(page, "bob")
    expect(page.locator(".bottom")).to_contain_text("user:bobRead-only access")
    page.get_by_role("link", name="Topics").click()
    expect(panel(page, "Dead letters")).to_contain_text("Only operators may read events.")
    page.get_by_role("link", name="Queues").click()
    expect(row(page, "default")).to_be_visible()
    expect(page.locator("[data-action]")).to_have_count(0)


def test_a_user_without_a_role_is_turned_away(page: Page) -> None:
    sign_in(page, "eve")
    expect(page.locator("h1")).to_have_text("You may not use this console.")
    expect(page.locator("nav")).to_have_count(0)


def test_an_expired_token_ends_the_session(page: Page, provider: LoginProvider, proxy: LoginProxy) -> None:
    sign_in(page, "ada")
    expect(page.locator(".bottom")).to_contain_text("user:ada")
    [session] = proxy.tokens_by_session
    proxy.tokens_by_session[session] = provider.token_of("ada", exp=time.time() - 3600)
    expect(page.locator("h1")).to_have_text("Log in to see the console.")
    proxy.tokens_by_session[session] = provider.token_of("ada")
    page.reload()
    expect(page.locator(".bottom")).to_contain_text("user:ada")


def test_a_token_can_be_pasted_where_there_is_no_proxy(
    page: Page, provider: LoginProvider, shop: Shop
) -> None:
    page.goto(f"{shop.url()}/console/#queues")
    page.get_by_label("Token").fill(provider.token_of("ada", aud="another shop"))
    button(page, "Log in").click()
    expect(page.get_by_role("alert")).to_contain_text("is for another audience")
    page.get_by_label("Token").fill(provider.token_of("ada"))
    button(page, "Log in").click()
    expect(page.locator(".bottom")).to_contain_text("user:ada")
    expect(button(row(page, "default"), "Pause")).to_be_visible()
