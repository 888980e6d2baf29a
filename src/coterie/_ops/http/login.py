"""Cookie sessions for browsers. A session starts with a one-time login link."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from coterie._core.errors import PermissionDenied
from coterie._core.kernel.runtime import Runtime
from coterie._core.telemetry.audit import AuditLogger

from ..html import Template, element
from .access import check_same_site
from .api_keys import ApiKeys
from .config import GatewayConfig
from .exchange import Exchange
from .request import cookie

SESSION = "__Host-coterie"
LOGIN_PATHS = _PAGE, _LINK, _LOGOUT = "/login", "/login/link", "/logout"
# A login link carries its secret in the URL fragment, which never reaches a server log. Using the link takes
# a click, so neither a link preview nor another site can log a user in.
_FORM = Template(
    style="body { max-width: 480px; padding-top: 20vh; } p { margin: 16px 0; } button { padding: 6px 16px; }",
    script="""
const find = (id) => document.getElementById(id);
function offerLink() {
  const link = location.hash.slice(1);
  history.replaceState(null, "", location.pathname);
  find("error").textContent = "";
  find("in").hidden = !link;
  find("in").onclick = () => post("login/link", {Authorization: "Bearer " + link});
}
async function post(path, headers) {
  const response = await fetch(path, {method: "POST", headers});
  if (response.ok) location.replace(response.headers.get("location") ?? "login");
  else find("error").textContent = (await response.json()).detail;
}
offerLink();
addEventListener("hashchange", offerLink);
find("out")?.addEventListener("click", () => post("logout", {}));
""",
)


class Login:
    """The routes below `/login`, and `/logout`."""

    def __init__(self, runtime: Runtime, config: GatewayConfig, audit: AuditLogger) -> None:
        self._audit = audit
        self.sessions: ApiKeys = ApiKeys(runtime, "session")
        self._runtime = runtime
        self._session_s = config.session_s
        self._has_console = bool(runtime.node) and config.console is not False
        self.routes: dict[str, tuple[str, Callable[[Exchange], Awaitable[None]]]] = {
            _PAGE: ("GET", self._form),
            _LINK: ("POST", self._use_link),
            _LOGOUT: ("POST", self._log_out),
        }

    async def answer(self, exchange: Exchange) -> None:
        """Answer a request for one of the `routes`, or raise `PermissionDenied`."""
        method, route = self.routes[exchange.path]
        check_same_site(exchange.method, exchange.headers, "open /login")
        exchange.extra.append((b"cache-control", b"no-store"))
        if exchange.method == method:
            await route(exchange)
        else:
            await exchange.answer_other_method(method.encode())

    async def _form(self, exchange: Exchange) -> None:
        parts = [element("button", "Log in with this link", id="in")]
        if cookie(exchange.headers, SESSION):
            parts.append(element("button", "Log out", id="out"))
        parts.append(
            element("span", element("code", "coterie security login"), " prints a link that works once.")
        )
        parts.append(element("strong", "", id="error", role="alert"))
        title = f"Log in to {self._runtime.app.name}"
        policy = _FORM.content_policy.encode()
        headers = [(b"content-type", b"text/html; charset=utf-8"), (b"content-security-policy", policy)]
        page = _FORM.render(title, element("h1", title), *(element("p", part) for part in parts))
        await exchange.respond(200, headers, page.encode())

    async def _use_link(self, exchange: Exchange) -> None:
        text = exchange.headers.get(b"authorization", b"").decode("latin-1").removeprefix("Bearer ")
        link = await ApiKeys(self._runtime, "login link").verify(text, consume=True)
        who = link.principal
        _set_cookie(exchange, await self.sessions.create(who, self._session_s), self._session_s)
        self._audit.action(str(who), "log in", "gateway")
        sees_console = self._has_console and not self._runtime.app.authorizer.admit(who, "view", "console")
        await exchange.respond(204, [(b"location", b"console/" if sees_console else b"./")], b"")

    async def _log_out(self, exchange: Exchange) -> None:
        with suppress(PermissionDenied):
            await self.sessions.verify(cookie(exchange.headers, SESSION), consume=True)
        _set_cookie(exchange, "", 0)
        await exchange.respond(204, [], b"")


def _set_cookie(exchange: Exchange, value: str, seconds: float) -> None:
    text = f"{SESSION}={value}; Max-Age={int(seconds)}; Path=/; Secure; HttpOnly; SameSite=Strict"
    exchange.extra.append((b"set-cookie", text.encode()))
