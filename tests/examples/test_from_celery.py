"""The example of the guide "From Celery", tested as that guide says."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any
from unittest.mock import call, patch

import pytest

from coterie.testing import cluster_fixture

sys.path.insert(0, str(Path(__file__).parents[2] / "examples"))

import from_celery

cluster = cluster_fixture(from_celery.app)


@pytest.mark.slow
def test_the_editor_hears_last_although_a_mail_fails(cluster: Any) -> None:
    with patch("from_celery.deliver", side_effect=[OSError("busy"), None, None, None]) as deliver:
        assert from_celery.publish.sync(7, ["ada", "bob"]) == 2
    assert {each.args for each in deliver.mock_calls[1:3]} == {("ada", "Issue 7"), ("bob", "Issue 7")}
    assert deliver.mock_calls[3:] == [call("editor@example.org", "Issue 7 is out")]
