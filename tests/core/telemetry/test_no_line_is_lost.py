"""A line reaches the application's handlers, however those work, and however logging is configured."""

import logging
import logging.config
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import pytest

from coterie import App, Retry
from coterie.errors import RemoteError
from coterie.testing import Cluster


class Shipping(logging.Handler):
    """Ships each line on another thread, as the handlers of log services do."""

    def __init__(self, start) -> None:
        super().__init__()
        self.lines: SimpleQueue[str] = SimpleQueue()
        self._start = start

    def emit(self, record: logging.LogRecord) -> None:
        self._start(lambda: self.lines.put(record.getMessage()))


@pytest.mark.parametrize("way", ["thread", "pool"])
async def test_a_handler_may_start_a_thread_inside_a_workflow(way: str) -> None:
    app, log = App("shop"), logging.Logger("shop")

    @app.workflow
    async def ship() -> str:
        log.warning("the address looks odd")
        return "shipped"

    with ThreadPoolExecutor(1) as pool:
        handler = Shipping(pool.submit if way == "pool" else lambda job: threading.Thread(target=job).start())
        log.addHandler(handler)
        async with Cluster(app, nodes=1):
            assert await ship() == "shipped"
    assert handler.lines.get(timeout=60) == "the address looks odd"


@pytest.fixture
def _loggers_restored() -> Iterator[None]:
    loggers = [each for each in logging.root.manager.loggerDict.values() if isinstance(each, logging.Logger)]
    before = [each.disabled for each in loggers]
    yield
    for logger, disabled in zip(loggers, before, strict=True):
        logger.disabled = disabled


@pytest.mark.usefixtures("_loggers_restored")
@pytest.mark.parametrize("when", ["before the node", "in the task"])
async def test_a_failed_task_is_logged_after_dict_config(when: str, caplog: pytest.LogCaptureFixture) -> None:
    app = App("shop")

    def configure_if(now: str) -> None:
        if now == when:
            logging.config.dictConfig({"version": 1})

    @app.task(retry=Retry(attempts=1))
    async def invoice() -> None:
        configure_if("in the task")
        raise KeyError("no_such_tariff")

    configure_if("before the node")
    async with Cluster(app, nodes=1):
        with pytest.raises(RemoteError):
            await invoice()
    assert "no_such_tariff" in caplog.text
