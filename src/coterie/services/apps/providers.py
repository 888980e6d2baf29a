"""Finds the URL and the token of another app: in the code, in the environment, or in coterie.toml."""

import asyncio
import math
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any
from urllib.parse import urlsplit

import msgspec

from coterie._core.concurrency.synchronous.plain import in_thread, is_async
from coterie._core.effects.steps import within_scope
from coterie._core.kernel.declarations import checked_name
from coterie._core.kernel.secrets import read_secret
from coterie._core.kernel.settings.config import app_variable
from coterie._core.telemetry.logs import conceal
from coterie.errors import InvalidConfiguration

from ..settings import ProviderSettings

type Token = str | Callable[[], str | Awaitable[str]]
"""A bearer token, or a function that returns the current one."""

_REREAD_S = 1.0
"""How long the contents of a token file are used. The platform may replace the file at any time."""


class Provider(msgspec.Struct, frozen=True):
    """Another app, as a client declares it. The settings supply the URL and the token if they are None."""

    app: str
    url: str | None = None
    token: Token | None = None

    def __post_init__(self) -> None:
        checked_name("the called app", self.app)
        if self.url is not None:
            _check_url(self.app, self.url)
        if self.token is not None and not callable(self.token):
            conceal(_checked_token(self.app, self.token))

    def __repr__(self) -> str:
        return f"Provider({self.app!r})"  # Without the token, which must not get into a log.

    def resolve(self, table: Mapping[str, ProviderSettings], environ: Mapping[str, str]) -> ProviderSettings:
        """Return the settings that apply. Raises `InvalidConfiguration` if there is no valid URL."""
        given = {}
        for name in ProviderSettings.__struct_fields__:
            if environ.get(app_variable(self.app, name)):
                given[name] = environ[app_variable(self.app, name)]
        if "token" in given or "token_file" in given:  # Either replaces both settings of the file.
            given = {"token": "", "token_file": "", **given}
        if self.url is not None:
            given["url"] = self.url
        settings = msgspec.structs.replace(table.get(self.app, ProviderSettings()), **given)
        if not settings.url:
            raise InvalidConfiguration(
                f"the app {self.app!r} has no URL",
                hint=f"set {app_variable(self.app, 'url')}, or url in [services.apps.{self.app}], "
                "or pass at=",
            )
        _check_url(self.app, settings.url)
        if settings.token and settings.token_file:
            raise InvalidConfiguration(
                f"the app {self.app!r} has both a token and a token_file", hint="keep one"
            )
        return settings


class TokenSource:
    """Supplies the bearer token of each request. Raises `InvalidConfiguration` for an unusable setting."""

    def __init__(
        self, provider: Provider, settings: ProviderSettings, monotonic: Callable[[], float]
    ) -> None:
        self._app = provider.app
        self._monotonic = monotonic
        self._function: Callable[[], Any] | None = None
        self._file = ""
        self._token = ""
        self._read_at = -math.inf
        if callable(provider.token):
            self._function = provider.token
        elif provider.token or settings.token:
            self._token = _checked_token(self._app, provider.token or settings.token)
            conceal(self._token)
        elif settings.token_file:
            self._file = settings.token_file
            self._read_file()

    async def current(self, timeout_s: float) -> str:
        """Return the token, or "" if there is none. Raises `TimeoutError`, or what its function raises."""
        if self._function is not None:
            async with asyncio.timeout(timeout_s):
                return await self._call(self._function)
        if self._file and self._monotonic() > self._read_at + _REREAD_S:
            self._read_file()
        return self._token

    async def _call(self, function: Callable[[], Any]) -> str:
        with within_scope(None):  # Otherwise the caller's journal could record the token.
            token = await (function() if is_async(function) else in_thread(function))
        return _checked_token(self._app, token)

    def _read_file(self) -> None:
        lines = read_secret(f"the token for the app {self._app!r}", file=self._file)
        self._token = _checked_token(self._app, lines[0])
        self._read_at = self._monotonic()


def forget_origin(error: BaseException) -> None:
    """Drop an error's traceback and the errors that led to it, because their frames may hold a token.

    Error trackers collect the local variables of those frames. `raise ... from None` only hides them.
    """
    error.__traceback__ = None
    error.__cause__ = None
    error.__context__ = None


def variables_of(app: str) -> list[str]:
    """Return the environment variables for all settings of another app."""
    return [app_variable(app, name) for name in ProviderSettings.__struct_fields__]


def _check_url(app: str, url: object) -> None:
    """Raise `InvalidConfiguration` for an unusable URL. The message omits it, as it may hold a secret."""
    if not isinstance(url, str) or not _is_http_url(url):
        raise InvalidConfiguration(
            f"the URL of the app {app!r} must be http://HOST[:PORT][/PATH], or the same with https",
            hint="give the address of that app's HTTP gateway, or of its load balancer",
        )
    if "@" in urlsplit(url).netloc:
        raise InvalidConfiguration(
            f"the URL of the app {app!r} must not contain credentials",
            hint=f"set {app_variable(app, 'token')}, or pass token=",
        )


def _is_http_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        has_address = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    return has_address and parts.scheme in {"http", "https"} and not re.search(r"[?#\s]", url)


def _checked_token(app: str, token: object) -> str:
    if not isinstance(token, str) or not re.fullmatch(r"[!-~]+", token.strip()):
        raise InvalidConfiguration(
            f"the token for the app {app!r} must be a string of printable ASCII characters without spaces",
            hint="give only the token, without the word Bearer",
        )
    return token.strip()
