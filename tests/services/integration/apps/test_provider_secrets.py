"""A provider's token appears in no output and in no frame, and its error texts cannot flood a log."""

import asyncio
import traceback
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from billing_site import foreign_server
from commands import coterie

from coterie import App, CoterieError
from coterie.services import Policy, client

pytestmark = pytest.mark.ci

SECRET = "a-token-that-must-not-appear"
_PROBLEM = (
    b'{"type":"urn:coterie:error:unauthorized","code":"unauthorized","detail":"no","outcome":"not_applied"}'
)
_HEAD = b"HTTP/1.1 %d Status\r\ncontent-type: application/%s\r\ncontent-length: %d\r\n\r\n"
RESPONSES = {
    "closes": b"",
    "is not HTTP": b"nonsense\r\n\r\n",
    "breaks off": _HEAD % (200, b"json", 100) + b"1",
    "answers 401": _HEAD % (401, b"problem+json", len(_PROBLEM)) + _PROBLEM,
    "hangs": b"",
    "hangs in the body": _HEAD % (200, b"json", 100) + b"1",
}


class Invoices:
    async def total(self) -> int:
        raise NotImplementedError

    async def follow(self) -> AsyncIterator[int]:
        yield 0


@asynccontextmanager
async def provider_that(fault: str) -> AsyncIterator[str]:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError):
            await reader.readuntil(b"{}")
            writer.write(RESPONSES[fault])
            if fault.startswith("hangs"):
                await reader.read()
        writer.close()

    if fault == "refuses":
        yield "http://127.0.0.1:1"
        return
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def error_of_call(*, is_stream: bool = False, timeout_s: float = 60, **options: Any) -> CoterieError:
    app = App("web")
    invoices = client(app, Invoices, app="billing", policy=Policy(timeout_s=timeout_s, retry=None), **options)
    async with app.connect("memory:"):
        with pytest.raises(CoterieError) as raised:
            await (anext(invoices.follow()) if is_stream else invoices.total())
    return raised.value


def leaks(error: BaseException | None) -> Iterator[str]:
    """Yield each place where an error tracker would find the token, also in suppressed errors."""
    if error is None:
        return
    if SECRET in repr(error):
        yield type(error).__name__
    for frame, _ in traceback.walk_tb(error.__traceback__):
        for name, value in frame.f_locals.items():
            if SECRET in repr(value):
                yield f"{frame.f_code.co_qualname}: {name}"
    yield from leaks(error.__cause__)
    yield from leaks(error.__context__)


@pytest.mark.parametrize("fault", ["refuses", *RESPONSES])
async def test_no_frame_of_a_failed_call_has_the_token(fault: str) -> None:
    timeout_s = 0.2 if fault.startswith("hangs") else 60
    async with provider_that(fault) as url:
        error = await error_of_call(at=url, token=lambda: SECRET, timeout_s=timeout_s)
    assert list(leaks(error)) == []


@pytest.mark.parametrize("fault", ["refuses", "is not HTTP", "answers 401"])
async def test_no_frame_of_a_failed_stream_has_the_token(fault: str) -> None:
    async with provider_that(fault) as url:
        error = await error_of_call(at=url, token=lambda: SECRET, is_stream=True)
    assert list(leaks(error)) == []


@pytest.mark.parametrize("is_valid", [True, False])
@pytest.mark.parametrize("source", ["variable", "file", "table", "function"])
async def test_no_frame_has_the_token_wherever_it_comes_from(
    source: str, is_valid: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def token() -> str:
        return SECRET if is_valid else f"Bearer {SECRET}"

    monkeypatch.chdir(tmp_path)
    if source == "variable":
        monkeypatch.setenv("COTERIE_APP_BILLING_TOKEN", token())
    elif source == "file":
        Path("token").write_text(token())
        monkeypatch.setenv("COTERIE_APP_BILLING_TOKEN_FILE", "token")
    elif source == "table":
        Path("coterie.toml").write_text(f'[services.apps.billing]\ntoken = "{token()}"\n')
    error = await error_of_call(at="http://127.0.0.1:1", token=token if source == "function" else None)
    assert ("cannot connect" if is_valid else "printable ASCII") in str(error)
    assert list(leaks(error)) == []


async def test_no_frame_has_the_token_if_the_url_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_APP_BILLING_TOKEN", SECRET)
    error = await error_of_call()
    assert "has no URL" in str(error)
    assert list(leaks(error)) == []


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_the_list_of_settings_masks_the_token(tmp_path: Path, options: tuple[str, ...]) -> None:
    program = "from coterie import App\nfrom coterie.services import client\napp = App('web')\n"
    program += (
        "class Invoices:\n    async def total(self) -> int: ...\nclient(app, Invoices, app='billing')\n"
    )
    (tmp_path / "portal.py").write_text(program)
    table = f'[services.apps.billing]\nurl = "http://billing"\ntoken = "only-in-{SECRET[::-1]}"\n'
    (tmp_path / "coterie.toml").write_text(table)
    ran = coterie("config", "portal.py", *options, cwd=tmp_path)
    assert "http://billing" in ran.stdout
    assert "only-in" not in ran.stdout + ran.stderr


@pytest.mark.parametrize("code", ["conflict", "unauthorized", "Unknown" * 10_000], ids=lambda code: code[:12])
async def test_the_text_of_a_provider_is_cut_to_a_short_line(code: str) -> None:
    text = "first\r\nERROR forged\x1b[2J" + "x" * 1_000_000

    async def refuse(_: web.BaseRequest) -> web.Response:
        problem = {
            "type": "urn:coterie:error:",
            "code": code,
            "outcome": "unknown",
            "detail": text,
            "hint": text,
        }
        return web.json_response(problem, status=409, content_type="application/problem+json")

    async with foreign_server(refuse) as url:
        error = await error_of_call(at=url)
    assert "first ERROR forged" in error.message
    assert "characters omitted" in error.message
    assert f"{error.message}{error.hint}".isprintable()
    assert len(str(error)) < 5000
