"""Connects to whichever of several hosts accepts, without waiting for a silent one."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from itertools import cycle
from typing import Any

_NEXT_HOST_S = 0.5


async def connect_to_any[H, C](
    hosts: Sequence[H],
    connect: Callable[[H], Coroutine[Any, Any, C]],
    *,
    close: Callable[[C], object],
    is_outage: Callable[[Exception], bool],
) -> C:
    """Return the first connection that `connect` opens. `close` gets any other that it opens meanwhile.

    The hosts are tried in order, but the next attempt begins after half a second, as in Happy Eyeballs (RFC
    8305). While one host is silent, the others are asked again, because one of them may be promoted.
    `connect` needs a timeout of its own. A host that refuses, as for a wrong password, is not asked again.

    Once every host has failed, this raises the first refusal, or else an `ExceptionGroup` of the outages.
    """
    attempts: dict[int, asyncio.Task[C]] = {}
    errors: dict[int, Exception] = {}
    refusals: dict[int, Exception] = {}
    turns = cycle(range(len(hosts)))
    try:
        while len(errors) < len(hosts):
            turn = next(turns)
            if turn in refusals:
                continue
            if turn not in attempts:
                attempts[turn] = asyncio.create_task(connect(hosts[turn]))
            await asyncio.wait(attempts.values(), timeout=_NEXT_HOST_S, return_when=asyncio.FIRST_COMPLETED)
            for index in [index for index, attempt in attempts.items() if attempt.done()]:
                try:
                    return attempts.pop(index).result()
                except Exception as error:  # noqa: BLE001 - it is raised below, unless another host accepts
                    errors.setdefault(index, error)
                    if not is_outage(error):
                        refusals[index] = error
    finally:
        for attempt in attempts.values():
            attempt.cancel()
            attempt.add_done_callback(partial(_close_if_opened, close))
    if refusals:
        raise refusals[min(refusals)]
    raise ExceptionGroup(
        "none of the hosts accepted the connection", [errors[index] for index in sorted(errors)]
    )


def _close_if_opened[C](close: Callable[[C], object], attempt: asyncio.Task[C]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        close(attempt.result())
