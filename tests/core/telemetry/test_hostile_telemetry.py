"""What a caller puts into an error must not stall the node or fail other calls."""

import pytest

from coterie._core.telemetry import logs


@pytest.mark.parametrize("start", ["x://ada:hunter2@host/", "x://host/?token=hunter2&"])
@pytest.mark.parametrize("repeats", [60, 480])
def test_crafted_urls_are_masked(start: str, repeats: int) -> None:
    assert logs.redact(f"{start}{'?key' * repeats} " * 40) == "x://host/ " * 40


@pytest.mark.parametrize("password", ["hunter2", r"'a \' hunter2'"])
def test_the_password_of_a_libpq_string_is_masked(password: str) -> None:
    assert logs.redact(f"host=db password={password} port=1") == "host=db password=(secret) port=1"
