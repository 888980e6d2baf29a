"""No wait is endless when another app goes silent without closing its connections."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing

import pytest
from billing_site import PARTNER, Billing
from lab import servers as lab

from coterie import App
from coterie.errors import DeadlineExceeded, Unavailable
from coterie.services import client, export_workflow, remote_workflow

pytestmark = pytest.mark.nightly


class Invoices:
    """The caller's copy."""

    async def who(self) -> str:
        raise NotImplementedError

    async def count(self, to: int, then: str = "") -> AsyncIterator[str]:
        yield ""


async def settle() -> int:
    raise NotImplementedError


@pytest.mark.parametrize("acknowledges", [False, True], ids=["dropped", "swallowed"])
async def test_calls_and_streams_fail_but_a_wait_for_a_run_continues(acknowledges: bool) -> None:
    billing = Billing()
    may_settle = asyncio.Event()

    @export_workflow(billing.app, allow=PARTNER)
    @billing.app.task(name="settle")
    async def provided() -> int:
        await may_settle.wait()
        return 7

    async with billing.running():
        target = lab.Address("127.0.0.1", int(billing.url.rpartition(":")[2]))
        with lab.MovingAddress(target, acknowledges=acknowledges) as address:
            app = App("web")
            url = f"http://{address.address}"
            key = await billing.key()
            invoices = client(app, Invoices, app="billing", at=url, token=key)
            remote = remote_workflow(app, app="billing", at=url, token=key)(settle)
            async with app.connect("memory:"):
                handle = await remote.start()
                result = asyncio.create_task(handle.result())
                stream = invoices.count(1, "hang")
                await anext(stream)

                address.vanish()
                with pytest.raises((DeadlineExceeded, Unavailable)):
                    await invoices.who()
                late_stream = invoices.count(1)
                for error in await asyncio.gather(anext(stream), anext(late_stream), return_exceptions=True):
                    assert isinstance(error, DeadlineExceeded | Unavailable)

                address.move(target)
                may_settle.set()
                assert await result == 7
                assert await invoices.who() == "app:web"


async def test_a_pause_in_a_stream_is_not_silence() -> None:
    billing = Billing()
    async with billing.running():
        app = App("web")
        invoices = client(app, Invoices, app="billing", at=billing.url, token=await billing.key())
        async with app.connect("memory:"), aclosing(invoices.count(0, "hang")) as stream:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(stream), 35)  # Longer than the client's limit on silence.
