"""An OpenID Connect issuer, and forgeries of its tokens."""

import hmac
import json
import time
from base64 import urlsafe_b64encode
from typing import Any

from aiohttp import web as server
from joserfc import jwt
from joserfc.jwk import ECKey

OLD, NEW, FOREIGN = (ECKey.generate_key("P-256", {"kid": kid}) for kid in ("old", "new", "old"))


class Provider:
    """Publishes keys and signs tokens. It is also the clock by which the gateway judges them."""

    url = ""

    def __init__(self) -> None:
        self.keys, self.fetches, self.now = [OLD], 0, time.time()
        self.time = self.monotonic = lambda: self.now

    async def answer(self, request: server.BaseRequest) -> server.Response:
        if request.path != "/keys":
            return server.json_response({"issuer": self.url, "jwks_uri": f"{self.url}keys"})
        self.fetches += 1
        keys = [key.as_dict(private=False) for key in self.keys]
        return server.json_response({"keys": keys}, status=200 if keys else 503)

    def token(self, key: ECKey = OLD, header: Any = (), **changed: Any) -> str:
        claims = {"iss": self.url, "aud": "shop", "sub": "ada", "exp": self.now + 1e6, **changed}
        present = {name: value for name, value in claims.items() if value is not None}
        return jwt.encode({"alg": "ES256", "kid": key.kid, **dict(header)}, present, key)


def part(value: Any) -> str:
    return (
        urlsafe_b64encode(value if isinstance(value, bytes) else json.dumps(value).encode())
        .decode()
        .strip("=")
    )


def forgeries(provider: Provider) -> list[tuple[str, str]]:
    """Return bad tokens, each with a part of the reason that its refusal must state."""
    token = provider.token
    head, claims, signature = token().split(".")
    confused = f"{part({'alg': 'HS256', 'kid': 'old'})}.{claims}"
    mac = hmac.digest(OLD.as_pem(private=False), confused.encode(), "sha256")
    return [
        (f"{part({'alg': 'none', 'kid': 'old'})}.{claims}.", "algorithm"),
        (f"{confused}.{part(mac)}", "algorithm"),
        (f"{head}.{token(sub='boss').split('.')[1]}.{signature}", "wrong signature"),
        (f"{head}.{claims}.{part(bytes(64))}", "wrong signature"),
        (token(FOREIGN, {"jwk": FOREIGN.as_dict(private=False)}), "wrong signature"),
        (token(NEW), "does not publish"),
        (token(aud="shopping"), "another audience"),
        (token(iss="https://evil.example"), "another issuer"),
        (token(aud=None), "lacks"),
        (token(exp=None), "lacks"),
        (token(exp=float("nan")), "invalid claim"),
        (token(exp=provider.now - 3600), "expired"),
        (token(nbf=provider.now + 3600), "clock"),
        (token(sub=None), "'sub'"),
        (f"{part([])}.{claims}.{signature}", "malformed"),
        ("a.b", "malformed"),
    ]
