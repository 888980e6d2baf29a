"""The forward proxy through which an edge reaches the centre, as the environment names it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import unquote, urlsplit
from urllib.request import getproxies, proxy_bypass

import aiohttp

from coterie._core.kernel.settings.addresses import is_loopback
from coterie.errors import Outcome, Unavailable


@dataclass(frozen=True)
class ForwardProxy:
    """The options of an aiohttp request that select a proxy. The defaults mean a direct connection."""

    url: str | None = None
    """The proxy's URL without its credentials, because aiohttp quotes it in errors."""
    tunnel_headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The headers of the `CONNECT` request, which only the proxy sees."""
    request_headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The headers to add to a request that the proxy forwards without a tunnel."""


def proxy_for(centre_url: str) -> ForwardProxy:
    """Return `HTTPS_PROXY` for a `wss://` URL and `HTTP_PROXY` for `ws://`, unless `NO_PROXY` has the host.

    A loopback address is always reached directly. Raises `Unavailable` if the proxy's URL is unusable.
    aiohttp's `trust_env` is no alternative: for a WebSocket, it reads only `WSS_PROXY`.
    """
    centre = urlsplit(centre_url)
    is_tunnel = centre.scheme == "wss"
    scheme = "https" if is_tunnel else "http"
    given = getproxies().get(scheme)
    address = centre.netloc if centre.port is not None else f"{centre.netloc}:{443 if is_tunnel else 80}"
    if not given or is_loopback(address) or proxy_bypass(address):
        return ForwardProxy()
    try:
        url, credentials = _split_credentials(given)
    except ValueError:  # Its message may quote the password.
        raise Unavailable(
            f"{scheme.upper()}_PROXY must be http://[USER:PASSWORD@]HOST[:PORT], or the same with https",
            hint="percent-encode special characters in the password, or add the centre's host to NO_PROXY",
            outcome=Outcome.NOT_APPLIED,
        ) from None
    if is_tunnel:
        return ForwardProxy(url, tunnel_headers=credentials)
    return ForwardProxy(url, request_headers=credentials)


def _split_credentials(proxy_url: str) -> tuple[str, dict[str, str]]:
    """Return a proxy's URL without credentials, and the header that holds them. Raises `ValueError`."""
    parts = urlsplit(proxy_url if "://" in proxy_url else f"http://{proxy_url}")
    has_address = bool(parts.hostname) and parts.port != 0
    has_more = bool(parts.path.strip("/") or parts.query or parts.fragment)
    if parts.scheme not in {"http", "https"} or not has_address or has_more:
        raise ValueError("not the URL of an HTTP proxy")
    url = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"
    if parts.username is None:
        return url, {}
    authorization = aiohttp.encode_basic_auth(unquote(parts.username), unquote(parts.password or ""))
    return url, {"proxy-authorization": authorization}
