"""A process that has an engine open and calls its methods as its parent asks on standard input.

python -m lab.verify.systems.worker PARENT URL

It ends in an orderly way at the end of its input, and at once when the process PARENT ends.
"""

import asyncio
import inspect
import os
import signal
import sys
from typing import Any

from coterie._core.node.engines import open_engine
from coterie._core.ports import Engine
from coterie._core.system import SystemClock, SystemEntropy
from coterie.testing.postgres.linux import die_with_parent

from .engine_process import read_message, write_message


async def _serve(engine: Engine, requests: asyncio.StreamReader, answers: asyncio.StreamWriter) -> None:
    """Execute the parent's calls on the engine concurrently, until `requests` ends."""

    async def answer(number: int, call: tuple[Any, ...], options: dict[str, object]) -> None:
        port, name, *arguments = call
        try:
            receiver = engine if port == "engine" else getattr(engine, port)
            result = getattr(receiver, name)
            if callable(result):
                result = result(*arguments, **options)
            if inspect.isawaitable(result):
                result = await result
        except Exception as error:  # noqa: BLE001 - it is raised where the method was called
            write_message(answers, (number, None, error))
        else:
            write_message(answers, (number, result, None))
        await answers.drain()

    async with asyncio.TaskGroup() as running:
        while True:
            try:
                running.create_task(answer(*await read_message(requests)))
            except asyncio.IncompleteReadError:
                return


async def main(url: str) -> None:
    """Open the engine at `url` and serve until the end of the input."""
    loop = asyncio.get_running_loop()
    requests = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(requests), sys.stdin.buffer)
    transport, protocol = await loop.connect_write_pipe(asyncio.streams.FlowControlMixin, sys.stdout.buffer)
    engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
    try:
        await _serve(engine, requests, asyncio.StreamWriter(transport, protocol, None, loop))
    finally:
        await engine.close()


if __name__ == "__main__":
    # Ctrl-C is meant for the parent, which ends this process by closing its input.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    die_with_parent(int(sys.argv[1]))
    os.set_blocking(sys.stdin.fileno(), False)
    asyncio.run(main(sys.argv[2]))
