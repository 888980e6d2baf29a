"""An OpenID Connect provider with a login form, and a proxy like oauth2-proxy. Both listen on loopback."""

import json
import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.cookies import SimpleCookie
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import parse_qsl, urlencode, urlsplit

import httpx
from console_lab import PATIENCE_S
from system.integration.attacks.identity_provider import Provider

GROUPS = {"ada": ["oncall"], "bob": ["support"], "eve": []}
_FORM = b"""<!doctype html><title>Sign in</title>
<form method="post"><label>User <input name="user"></label><button>Sign in</button></form>"""
_OF_ONE_HOP = {"connection", "content-encoding", "content-length", "date", "server", "transfer-encoding"}


class Request(NamedTuple):
    method: str
    target: str
    headers: dict[str, str]
    body: bytes

    @property
    def path(self) -> str:
        return urlsplit(self.target).path

    @property
    def fields(self) -> dict[str, str]:
        """The fields of the query and of the form."""
        return dict(parse_qsl(f"{urlsplit(self.target).query}&{self.body.decode()}"))


Answer = tuple[int, dict[str, str], bytes]


@contextmanager
def serving(answer: Callable[[Request], Answer]) -> Iterator[str]:
    """Answer requests on threads, and yield the server's URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            given = {name.lower(): value for name, value in self.headers.items()}
            sent = self.rfile.read(int(given.get("content-length", 0)))
            with suppress(ConnectionError, httpx.TransportError):  # The browser or the node has gone.
                status, headers, body = answer(Request(self.command, self.path, given, sent))
                self.send_response_only(status)
                for header in (*headers.items(), ("content-length", str(len(body)))):
                    self.send_header(*header)
                self.end_headers()
                self.wfile.write(body)

        def do_POST(self) -> None:
            self.do_GET()

    class Server(ThreadingHTTPServer):
        request_queue_size = 128

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


def _json(value: object) -> Answer:
    return 200, {"content-type": "application/json"}, json.dumps(value).encode()


class LoginProvider(Provider):
    """Signs anybody of `GROUPS` in with the authorization code flow."""

    def __init__(self) -> None:
        super().__init__()
        self._users_by_code: dict[str, str] = {}

    def respond(self, request: Request) -> Answer:
        match request.method, request.path:
            case "GET", "/.well-known/openid-configuration":
                paths = {"jwks_uri": "keys", "authorization_endpoint": "authorize", "token_endpoint": "token"}
                return _json({"issuer": self.url} | {name: self.url + path for name, path in paths.items()})
            case "GET", "/keys":
                return _json({"keys": [key.as_dict(private=False) for key in self.keys]})
            case "GET", "/authorize":
                return 200, {"content-type": "text/html"}, _FORM
            case "POST", "/authorize":
                code = secrets.token_hex()
                self._users_by_code[code] = request.fields["user"]
                query = urlencode({"code": code, "state": request.fields["state"]})
                return 303, {"location": f"{request.fields['redirect_uri']}?{query}"}, b""
            case "POST", "/token":
                return _json({"id_token": self.token_of(self._users_by_code.pop(request.fields["code"]))})
        return 404, {}, b""

    def token_of(self, user: str, **claims: object) -> str:
        return self.token(sub=user, groups=GROUPS[user], **claims)


class LoginProxy:
    """Sends a browser without a session to the provider, and passes on the token of any other."""

    def __init__(self, issuer: str, node: httpx.Client) -> None:
        self.tokens_by_session: dict[str, str] = {}
        self._provider = httpx.get(f"{issuer}.well-known/openid-configuration", timeout=PATIENCE_S).json()
        self._node = node

    def respond(self, request: Request) -> Answer:
        if request.path == "/callback":
            return self._begin_session(request)
        session = SimpleCookie(request.headers.get("cookie", "")).get("sso")
        if session is None:
            callback = f"http://{request.headers['host']}/callback"
            query = {"response_type": "code", "redirect_uri": callback, "state": request.target}
            return 302, {"location": f"{self._provider['authorization_endpoint']}?{urlencode(query)}"}, b""
        headers = request.headers | {"authorization": f"Bearer {self.tokens_by_session[session.value]}"}
        answer = self._node.request(request.method, request.target, headers=headers, content=request.body)
        kept = {name: value for name, value in answer.headers.items() if name not in _OF_ONE_HOP}
        return answer.status_code, kept, answer.content

    def _begin_session(self, request: Request) -> Answer:
        grant = {"grant_type": "authorization_code", "code": request.fields["code"]}
        tokens = httpx.post(self._provider["token_endpoint"], data=grant, timeout=PATIENCE_S).json()
        session = secrets.token_hex()
        self.tokens_by_session[session] = tokens["id_token"]
        cookie = f"sso={session}; Path=/; HttpOnly; SameSite=Lax"
        return 303, {"location": request.fields["state"], "set-cookie": cookie}, b""
