"""Writing by the plain client of etcd while members die: what a person would write around it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count

__all__ = ["raw_writer"]

Write = Callable[[], Awaitable[object]]
ATTEMPT_S = 2.0


@asynccontextmanager
async def raw_writer(addresses: Sequence[str]) -> AsyncIterator[Write]:
    """grpc.aio with a channel to each member; after a failure the next one is tried."""
    import grpc.aio

    from coterie.engines.etcd.messages import put_op, txn_request

    async with AsyncExitStack() as stack:
        channels = [await stack.enter_async_context(grpc.aio.insecure_channel(each)) for each in addresses]
        puts = [channel.unary_unary("/etcdserverpb.KV/Txn") for channel in channels]
        request = txn_request((), [put_op(b"raw", b"v")])
        turns = count()
        member = next(turns)

        async def write() -> None:
            nonlocal member
            try:
                await puts[member % len(puts)](request, timeout=ATTEMPT_S)
            except grpc.aio.AioRpcError:
                member = next(turns)
                raise

        yield write
