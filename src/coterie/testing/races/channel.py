"""The pipes between a test's process and the forked child that runs the racing calls."""

import copyreg
import io
import os
import pickle
import select
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple, NoReturn

from .outcomes import NotTried, Outcome


def _as_memoryview(data: bytes) -> memoryview:
    return memoryview(data)


class Raised(NamedTuple):
    """The response that a request has failed. Pickling the error alone would lose the driver's own."""

    error: Exception
    cause: BaseException | None


class Channel:
    """One end of the pipes over which a forked child sends requests to the test's process."""

    def __init__(self, reading: int, writing: int) -> None:
        self.descriptors: tuple[int, int] = (reading, writing)
        self._reader = io.BufferedReader(io.FileIO(reading))
        self._writing = writing
        self._lock = threading.RLock()

    def send(self, message: object) -> None:
        """Send a message. If the other process has died, `receive` reports that."""
        buffer = io.BytesIO()
        pickler = pickle.Pickler(buffer)
        reducers: dict[type, Callable[[Any], Any]] = {
            **copyreg.dispatch_table,
            memoryview: lambda view: (_as_memoryview, (bytes(view),)),  # The value of a `BinaryField`.
        }
        if "psycopg2" in sys.modules:
            binary = sys.modules["psycopg2"].Binary
            reducers[binary] = lambda value: (bytes, (bytes(value.adapted),))
        pickler.dispatch_table = reducers
        pickler.dump(message)
        data = buffer.getbuffer()
        with suppress(BrokenPipeError):
            while data:
                data = data[os.write(self._writing, data) :]

    def wait(self, timeout_s: float) -> bool:
        """Wait for a message, or for the other process to exit. Return False if the time runs out.

        The processes take turns, so no message can be left in the reader's buffer.
        """
        poller = select.poll()
        poller.register(self._reader, select.POLLIN)
        return bool(poller.poll(1000 * timeout_s))

    def receive(self) -> Any:
        """Return the next message. Raises `EOFError` if the other process has exited."""
        return pickle.load(self._reader)  # noqa: S301 - both ends are the same program

    def request(self, name: str, *arguments: object) -> Any:
        """Call a function in the test's process, and return its result or raise its error."""
        with self._lock:
            try:
                self.send((name, arguments))
                response = self.receive()
            except Exception as error:  # noqa: BLE001 - the project must not take it for the database's
                self.refuse(f"it uses a value in SQL that cannot be pickled: {error}")
        if isinstance(response, Raised):
            raise response.error from response.cause
        return response

    def refuse(self, reason: str) -> NoReturn:
        """Report why the calls cannot be tested, and exit the fork. Raises nothing that they could catch."""
        self.finish(NotTried(reason))

    def finish(self, result: Outcome | NotTried) -> NoReturn:
        """Send the trial's result, and exit."""
        with self._lock:
            self.send(result)
            os._exit(0)

    def close(self) -> None:
        """Close this end."""
        self._reader.close()
        os.close(self._writing)


def open_channels() -> tuple[Channel, Channel]:
    """Return two connected channels: one for the test's process, and one for its forked child."""
    requests = os.pipe()
    responses = os.pipe()
    return Channel(requests[0], responses[1]), Channel(responses[0], requests[1])
