"""gRPC has the gateway's certificates, and the app's rules apply to its callers."""

import shutil
import time
from pathlib import Path

import grpc
import pytest
from grpc_site import refusal, serving
from lab.servers.tls import make_certificates

from coterie import App, principal
from coterie.access import Role, grant
from coterie.services import service

pytestmark = pytest.mark.nightly

app = App("shop")
CLERK = grant(app, Role("clerk", "orders:read"), to=["cert:localhost"])


@service(app, allow=CLERK)
class Shop:
    async def who(self) -> str:
        return str(principal())


@service(app)
class Safe:
    async def open(self) -> None: ...


async def test_a_certificate_names_the_caller_and_is_rotated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours, theirs = [await make_certificates(tmp_path / name, []) for name in ("ours", "theirs")]
    files = {"certificate": str(ours.certificate), "private_key": str(ours.key), "client_ca": str(ours.ca)}
    old, new = [
        [path.read_bytes() for path in (each.ca, each.key, each.certificate)] for each in (ours, theirs)
    ]

    async with serving(app, tmp_path, "", **files) as client:

        async def ask(name: str, *pems: bytes) -> str:
            credentials, own = grpc.ssl_channel_credentials(*pems), [("grpc.use_local_subchannel_pool", 1)]
            async with grpc.aio.secure_channel(client.address, credentials, own) as client.channel:
                call = client.begin(name)
                code, _, details = await refusal(call)
                return (await call).value if code == "OK" else f"{code}: {details}"

        assert (await refusal(client.begin("Shop/Who")))[0] == "UNAVAILABLE", "without TLS"
        assert await ask("Shop/Who", *old) == "cert:localhost"
        assert (await ask("Safe/Open", *old)).startswith("PERMISSION_DENIED")
        assert (await ask("Shop/Who", old[0])).startswith("UNAUTHENTICATED"), "without a certificate"
        assert (await ask("Shop/Who", old[0], *new[1:])).startswith("UNAVAILABLE"), "with a foreign one"
        shutil.copy(theirs.key, ours.key)  # Half of a rotation changes nothing.
        reload = client.node._http.listeners[1]._https.reload
        reload()
        assert await ask("Shop/Who", *old) == "cert:localhost"
        shutil.copytree(tmp_path / "theirs", tmp_path / "ours", dirs_exist_ok=True)
        reload()
        assert await ask("Shop/Who", *new) == "cert:localhost"
        monkeypatch.setattr(type(client.node._clock), "time", lambda _: time.time() + 8 * 86400)
        assert "expired" in await ask("Shop/Who", *new)
