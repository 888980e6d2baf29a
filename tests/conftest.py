"""Shared settings. A test of asyncio code runs on the loop that a node would use."""

import asyncio
import functools
import gc
import inspect
import itertools
import logging
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import servers
from hypothesis import HealthCheck, settings
from seeds import SEED

from coterie._core.telemetry import logs

pytest_plugins = ("gate",)

_tests_begun = itertools.count()

# A slow machine is no bug. Like the seeds, the examples are fixed unless `make test-all` has drawn a seed.
settings.register_profile(
    "patient",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize="COTERIE_TEST_SEED" not in os.environ,
)
settings.load_profile("patient")

# A shell starts what runs in the background with Ctrl-C ignored, and every program inherits that; what the
# tests start is to answer to it all the same.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# uvloop forks to start a program. If an earlier test has used gRPC, its fork handlers can abort the child.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

# Many tests run the same program, each in a temporary folder. They must not find one another's engines.
os.environ["COTERIE_DATA"] = ".coterie"

# Tests start hundreds of interpreters; without cached byte code each would compile everything anew.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False


@pytest.fixture(autouse=True, scope="session")
def skip_slow_plugins() -> None:
    """Some tests run pytest on a sample project. These plugins would add seconds to each of those runs."""
    os.environ["PYTEST_ADDOPTS"] = "-p no:langsmith_plugin -p no:schemathesis"


@pytest.fixture(autouse=True, scope="module")
def forget_secrets() -> Iterator[None]:
    """A process masks every secret that it has seen. That must not change the messages of later tests."""
    yield
    logs._secrets.clear()


@pytest.fixture(autouse=True)
def reset_audit_level() -> Iterator[None]:
    """A node turns the audit lines on for its whole process. Later tests must not capture them."""
    yield
    logging.getLogger("coterie.audit").setLevel(logging.NOTSET)


@pytest.fixture
def settable_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let `[gateway]` set the limits that are fixed for users, so that a test need not wait for them."""
    monkeypatch.setattr("coterie._ops.http.config._FIXED_LIMITS", ())


@pytest.fixture
def postgres_url() -> str:
    """Return the URL of an engine in an empty schema of this worker's PostgreSQL."""
    return servers.postgres_url()


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.servers("postgres"))])
def engine_url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """Return the URL of an empty engine, for each implementation of `RunStorage`."""
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/engine.db"
    return servers.postgres_url()


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], Sequence[Any]]]:
    """Set a global `TracerProvider`, and return what lists its spans. The public setter works only once."""
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr("opentelemetry.trace._TRACER_PROVIDER", provider)
    yield exporter.get_finished_spans
    provider.shutdown()


@pytest.fixture(params=["in C", "in Python"])
def each_parser(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test with each of aiohttp's parsers. It takes the one in Python where it has no wheel."""
    if request.param == "in Python":
        parser = import_module("aiohttp.http_parser").HttpRequestParserPy
        monkeypatch.setattr("aiohttp.web_protocol.HttpRequestParser", parser)


def pytest_asyncio_loop_factories(item: pytest.Item) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    try:
        import uvloop
    except ImportError:
        return {"asyncio": asyncio.new_event_loop}
    return {"uvloop": uvloop.new_event_loop}


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Bound tests of asyncio code from within: the plugin's signal does not get through uvloop."""
    default_s = float(config.getini("timeout"))
    for item in items:
        if isinstance(item, pytest.Function) and inspect.iscoroutinefunction(item.obj):
            marker = item.get_closest_marker("timeout")
            item.obj = _bounded(item.obj, 0.9 * (float(marker.args[0]) if marker else default_s))


def pytest_report_header() -> str:
    return f"COTERIE_TEST_SEED={SEED}"


def pytest_sessionstart() -> None:
    gc.set_threshold(20_000)  # Most objects die by themselves before then, and are never looked at.


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pause the garbage collector while the tests are imported. Almost all of their objects stay alive."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_sessionfinish() -> None:
    """Stop the shared servers. In a fixture, their CPU time would count towards the last test."""
    servers.stop_all()


def pytest_runtest_setup() -> None:
    """Hide all older objects from the garbage collector, whose pauses could otherwise outlast a lease.

    Once is not enough, since each simulation unfreezes them. Old garbage is collected here, between tests.
    """
    if next(_tests_begun) % 1000:
        gc.collect(1)
    else:
        gc.unfreeze()
        gc.collect()
    gc.freeze()


def _bounded(test: Callable[..., Awaitable[None]], limit_s: float) -> Callable[..., Awaitable[None]]:
    @functools.wraps(test)
    async def bounded(*arguments: Any, **named: Any) -> None:
        async with asyncio.timeout(limit_s):
            await test(*arguments, **named)

    return bounded


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Escape lone surrogates in captured logs. pytest-xdist cannot send them, and would abort the run."""
    report.sections = [
        (name, text.encode(errors="backslashreplace").decode()) for name, text in report.sections
    ]
