"""The pytest plugin for `@universe` tests. It passes on the options, and remembers failed seeds."""

from collections.abc import Generator
from functools import partial

import pytest

from .universes.decorator import OPTIONS, PytestOptions, UniverseFailed

_CACHE = "coterie/failed-universes"
_MAX_SEEDS = 20
"""How many failed seeds of one test are kept."""


def _failed_seeds(config: pytest.Config) -> dict[str, list[int]]:
    """Return the seeds with which tests have failed, from pytest's own cache."""
    cache: pytest.Cache | None = getattr(config, "cache", None)
    found: dict[str, list[int]] = {} if cache is None else cache.get(_CACHE, {})
    return found


def _remember(config: pytest.Config, test: str, seed: int, failed: bool) -> None:
    cache: pytest.Cache | None = getattr(config, "cache", None)
    if cache is None:
        return
    seeds_by_test = _failed_seeds(config)
    seeds = [known for known in seeds_by_test.pop(test, ()) if known != seed]
    if failed:
        seeds = [seed, *seeds][:_MAX_SEEDS]
    if seeds:
        seeds_by_test[test] = seeds
    cache.set(_CACHE, seeds_by_test)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Pass pytest's command-line options to `@universe` tests."""
    config = item.config
    with OPTIONS.set(
        PytestOptions(
            test=item.nodeid,
            universes=config.getoption("universes"),
            seed=config.getoption("universe_seed"),
            jobs=config.getoption("universe_jobs"),
            failed=tuple(_failed_seeds(config).get(item.nodeid, ())),
            remember=partial(_remember, config, item.nodeid),
        )
    ):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    call: pytest.CallInfo[None],
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Report a failed `@universe` test by its message alone, without the simulator's traceback."""
    report = yield
    if call.excinfo is not None and isinstance(call.excinfo.value, UniverseFailed):
        error = call.excinfo.value
        report.longrepr = "\n".join([str(error), *getattr(error, "__notes__", ())])
    return report
