"""The seeds of random tests. They are fixed, so that CI fails only because of a change to the code."""

import os

import pytest

SEED = int(os.environ.get("COTERIE_TEST_SEED", "1"))
"""The seed of the tests that take any. `make test-all` draws a new one for each run, and prints it."""


def few_or_all(name: str, few: object, every: object) -> pytest.MarkDecorator:
    """Run a test twice: with the argument `name` set to `few` in its own tier, and to `every` by hand."""
    return pytest.mark.parametrize(name, [pytest.param(few, id="few"), nightly(every, id="all")])


def nightly(*values: object, id: str | None = None) -> object:  # noqa: A002 - as in `pytest.param`
    """Return a case of `pytest.mark.parametrize` that only `make test-all` runs."""
    return pytest.param(*values, id=id, marks=pytest.mark.nightly)
