"""A retry storm that feeds itself happens without the bounds of policies, and does not with them."""

import sys
from collections.abc import Iterator, Mapping
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from xml.etree import ElementTree as ET

import pytest

pytestmark = pytest.mark.nightly

EXAMPLE = Path(__file__).parents[4] / "examples/retry_storm.py"


@pytest.fixture(scope="module")
def storms() -> Iterator[ModuleType]:
    spec = spec_from_file_location("retry_storm_example", EXAMPLE)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[spec.name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    yield module
    del sys.modules[spec.name]


@pytest.fixture(scope="module")
def courses(storms: ModuleType) -> Mapping[str, object]:
    return {name: storms.storm(protection) for name, (protection, _) in storms.VARIANTS.items()}


def after_ten_seconds(storms: ModuleType, course: object) -> list[float]:
    return course.goodput[int(storms.CAUSE_S[1]) + 10 :]  # type: ignore[attr-defined, no-any-return]


def test_without_protection_a_retry_storm_outlasts_its_cause(
    storms: ModuleType, courses: Mapping[str, object]
) -> None:
    course = courses["neither"]
    assert min(course.goodput[: int(storms.CAUSE_S[0])]) >= 0.95, "nothing is wrong before"  # type: ignore[attr-defined]
    assert max(after_ten_seconds(storms, course)) < 0.05, "still down, fifteen to twenty-five seconds later"
    assert storms.recovered_after_s(course) is None


@pytest.mark.parametrize("variant", ["both", "limit of the service"])
def test_with_protection_a_retry_storm_ends_within_ten_seconds(
    storms: ModuleType, courses: Mapping[str, object], variant: str
) -> None:
    course = courses[variant]
    assert storms.recovered_after_s(course) <= 10
    assert min(after_ten_seconds(storms, course)) >= 0.95


def test_with_only_a_retry_budget_a_storm_ends_once_the_queue_drains(
    storms: ModuleType, courses: Mapping[str, object]
) -> None:
    """No more than a tenth is repeated, so what had piled up is worked off, one day."""
    course = courses["retry budget"]
    offered = sum(course.offered)  # type: ignore[attr-defined]
    assert course.queries <= 1.1 * offered + 100  # type: ignore[attr-defined]
    assert storms.recovered_after_s(course) is not None


@pytest.mark.parametrize("seed", [2, 3, 4])
def test_a_protected_cluster_recovers_from_a_retry_storm_with_other_seeds(
    storms: ModuleType, seed: int
) -> None:
    assert storms.recovered_after_s(storms.storm(storms.PROTECTED, seed=seed)) <= 10


def test_retry_storms_are_plotted_and_tabulated(storms: ModuleType, courses: Mapping[str, object]) -> None:
    picture = ET.fromstring(storms.plot(courses))
    assert len(picture.findall("{*}polyline")) == 2 * len(courses), (
        "a curve and a line of the legend for each"
    )
    assert "neither" in storms.table(courses)
    assert "not at all" in storms.table(courses)
