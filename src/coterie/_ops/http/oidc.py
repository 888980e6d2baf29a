"""Verifies the tokens of an OpenID Connect issuer, following RFC 8725 (JWT Best Current Practices)."""

import asyncio
import hashlib
import logging
import math
import ssl
from typing import Any

import httpx
import msgspec
from joserfc import errors, jws, jwt
from joserfc.jwk import JWKRegistry, Key, KeySet, RSAKey

from coterie._core.errors import Outcome, PermissionDenied, Unavailable
from coterie._core.ports import Clock
from coterie._core.ports.context import Principal

from .config import OidcConfig, is_secure_url

_log = logging.getLogger("coterie.gateway")

_LEEWAY_S = 60
_FRESH_S = 300.0
"""How long fetched keys are cached, and so how long a withdrawn key may still be accepted."""
_STALE_S = 86400.0
"""How long cached keys remain in use while the issuer does not respond."""
_PAUSE_S = 30.0
"""The minimum time between key fetches, since any client can send a token with an unknown key id."""
_TIMEOUT_S = 4.0
_MAX_BYTES = 1024 * 1024
_MAX_HEADER_BYTES = 64 * 1024
"""The size limit of a token's header, which may hold a chain of certificates. joserfc's own is 512."""
_MAX_CACHED = 10_000
_MIN_RSA_BITS = 2048
"""The minimum RSA key size of RFC 7518, section 3.3."""
_REASONS: dict[type[Exception], str] = {
    errors.BadSignatureError: "has a wrong signature",
    errors.ExpiredTokenError: "has expired",
    errors.InvalidKeyIdError: "was signed with a key that the issuer does not publish",
    errors.UnsupportedAlgorithmError: "uses an algorithm that is not allowed",
    errors.MissingClaimError: "lacks a required claim",
}
_CLAIMS = {"iss": "is from another issuer", "aud": "is for another audience"}
_CLAIMS |= dict.fromkeys(("nbf", "iat"), "is not valid yet; check the clocks")


class Issuer:
    """An OpenID Connect issuer, with its current keys and a cache of verified tokens."""

    def __init__(self, config: OidcConfig, clock: Clock) -> None:
        self.config = config
        self._clock = clock
        self._registry = jws.JWSRegistry(algorithms=config.algorithms, strict_check_header=False)
        self._registry.max_header_length = _MAX_HEADER_BYTES
        self._keys = KeySet([])
        self._fetched = self._next_fetch = -math.inf
        self._fetching = asyncio.Lock()
        self._metadata: dict[str, object] = {}
        self._tls = ssl.create_default_context()
        self._verified: dict[bytes, tuple[Principal, float]] = {}

    async def authenticate(self, token: str) -> tuple[Principal, float]:
        """Return the principal of a bearer token, and the time when the token expires.

        Raises `PermissionDenied` with the reason, or `Unavailable` if the issuer's keys are not known.
        """
        digest = hashlib.sha256(token.encode()).digest()
        found = self._verified.get(digest)
        if found is None or found[1] <= self._clock.time() or self._age_s > _FRESH_S:
            found = await self._verify(token)
            if len(self._verified) >= _MAX_CACHED:
                self._verified.clear()
            self._verified[digest] = found
        return found

    async def _verify(self, token: str) -> tuple[Principal, float]:
        # While another request is fetching the keys, wait for it only if the cached keys are too old to use.
        if self._age_s > (_STALE_S if self._fetching.locked() else _FRESH_S):
            await self._refresh()
        if self._age_s > _STALE_S:
            raise Unavailable(
                "the keys of the identity provider cannot be fetched", outcome=Outcome.NOT_APPLIED
            )
        demands: dict[str, Any] = {
            name: {"essential": True, "value": value}
            for name, value in {"iss": self.config.issuer, "exp": None, "aud": self.config.audience}.items()
        }
        try:
            try:
                decoded = jwt.decode(token, self._keys, registry=self._registry)
            except errors.InvalidKeyIdError:
                await self._refresh()
                decoded = jwt.decode(token, self._keys, registry=self._registry)
            jwt.JWTClaimsRegistry(int(self._clock.time()), _LEEWAY_S, **demands).validate(decoded.claims)
        except errors.InvalidClaimError as error:
            raise PermissionDenied(f"the token {_CLAIMS.get(error.claim, 'has an invalid claim')}") from None
        except Exception as error:  # noqa: BLE001 - hostile input; its text must not get into a log
            raise PermissionDenied(f"the token {_REASONS.get(type(error), 'is malformed')}") from None
        self._check_purpose(decoded)
        return self._principal(decoded.claims), decoded.claims["exp"] + _LEEWAY_S

    def _check_purpose(self, token: jwt.Token) -> None:
        """Refuse a token that names this audience but was issued for another purpose (RFC 8725, 2.8)."""
        claims = token.claims
        kind = str(token.header.get("typ", "")).lower().removeprefix("application/")
        if "events" in claims or kind in {"logout+jwt", "secevent+jwt"}:
            raise PermissionDenied("the token is a logout or security event token")
        if "+" in kind and kind not in {"at+jwt", "id_token+jwt"}:
            raise PermissionDenied("the token is not an access token")
        audiences = claims["aud"] if isinstance(claims.get("aud"), list) else [claims.get("aud")]
        client = claims.get("azp", audiences[0] if len(audiences) == 1 else None)
        # Any client may get an access token for this audience. An ID token lists its own client as an
        # audience.
        is_access = kind == "at+jwt" or "scope" in claims or "scp" in claims
        looks_like_id = not is_access and (client in audiences or "nonce" in claims)
        says_id = kind == "id_token+jwt" or claims.get("typ") == "ID" or claims.get("token_use") == "id"
        is_id = looks_like_id or says_id or "at_hash" in claims or "c_hash" in claims
        if is_id and client != self.config.audience:
            raise PermissionDenied("the token is an ID token of another client")

    def _principal(self, claims: dict[str, object]) -> Principal:
        config = self.config
        if config.name_claim == "email" and claims.get("email_verified") is not True:
            raise PermissionDenied("the token's email address is not verified")
        groups = _claim(claims, config.groups_claim)
        groups = groups if isinstance(groups, list) else [groups]
        names = tuple(group for group in groups if isinstance(group, str))
        return Principal("user", _text(claims, config.name_claim), names)

    @property
    def _age_s(self) -> float:
        return self._clock.monotonic() - self._fetched

    async def _refresh(self) -> None:
        async with self._fetching:
            if self._clock.monotonic() < self._next_fetch:
                return
            try:
                published = await self._fetch(self.config.jwks_url or await self._keys_url())
                if not published["keys"]:
                    raise ValueError("the provider publishes no keys")
                keys = [self._read_key(each) for each in published["keys"]]
                self._keys = KeySet([key for key in keys if key])
            except Exception as error:  # noqa: BLE001 - whatever the issuer sends, the old keys remain
                self._metadata = {}
                _log.warning("cannot fetch the keys of %s: %r", self.config.issuer, error.__cause__ or error)
            else:
                self._fetched = self._clock.monotonic()
                self._verified.clear()
            self._next_fetch = self._clock.monotonic() + (_PAUSE_S if self._keys else _TIMEOUT_S)

    def _read_key(self, published: Any) -> Key | None:
        """Return a published key, or None if it is unusable. The other keys must still work (RFC 7517)."""
        try:
            key = JWKRegistry.import_key(dict(published))
        except Exception as error:  # noqa: BLE001 - whatever the issuer sends
            _log.warning("ignoring a key of %s that cannot be read: %r", self.config.issuer, error)
            return None
        if isinstance(key, RSAKey) and key.raw_value.key_size < _MIN_RSA_BITS:
            _log.warning(
                "ignoring an RSA key of %s with fewer than %d bits", self.config.issuer, _MIN_RSA_BITS
            )
            return None
        return key

    async def _keys_url(self) -> str:
        """Return the URL of the keys from the issuer's discovery document, or raise `Unavailable`."""
        issuer = self.config.issuer
        metadata = self._metadata or await self._fetch(
            f"{issuer.rstrip('/')}/.well-known/openid-configuration"
        )
        url = str(metadata.get("jwks_uri"))
        if metadata.get("issuer") != issuer or not is_secure_url(url):
            raise Unavailable(
                f"the discovery document of {issuer} names another issuer, "
                "or its jwks_uri is not an https URL"
            )
        self._metadata = metadata
        return url

    async def _fetch(self, url: str) -> dict[str, Any]:
        """GET a JSON object from the issuer. Raises `Unavailable`."""
        client = httpx.AsyncClient(verify=self._tls, trust_env=url.startswith("https:"))
        request = client.stream("GET", url)
        body = b""
        try:
            async with asyncio.timeout(_TIMEOUT_S), client, request as response:
                response.raise_for_status()
                async for part in response.aiter_bytes():
                    body += part
                    if len(body) > _MAX_BYTES:
                        break
            return msgspec.json.decode(body, type=dict[str, Any])
        except (httpx.HTTPError, TimeoutError, msgspec.DecodeError) as error:
            raise Unavailable(
                "the identity provider is not responding", outcome=Outcome.NOT_APPLIED
            ) from error


def _claim(claims: Any, name: str) -> object:
    """Return a claim by its name, or by a path such as `realm_access.roles`."""
    for part in [name] if name in claims else name.split("."):
        claims = claims.get(part) if isinstance(claims, dict) else None
    return claims


def _text(claims: dict[str, object], name: str) -> str:
    value = _claim(claims, name)
    if not isinstance(value, str) or not value.isprintable() or not 0 < len(value) <= 255:
        raise PermissionDenied(f"the token has no usable claim {name!r}")
    return value
