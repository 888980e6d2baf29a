"""What a caller puts into an error must not stall the node or fail other calls."""

from __future__ import annotations

import pytest

from coterie.kernel.telemetry import logs
from coterie.ports import mask_url


@pytest.mark.parametrize("start", ["x://ada:hunter2@host/", "x://host/?token=hunter2&"])
@pytest.mark.parametrize("repeats", [60, 480])
def test_crafted_urls_cost_bounded_work(start: str, repeats: int, monkeypatch: pytest.MonkeyPatch) -> None:
    work = []

    def counting(url: str) -> str:
        work.append(len(url) ** 3)
        return mask_url(url)

    monkeypatch.setattr(logs, "mask_url", counting)
    assert "hunter2" not in logs.redact(f"{start}{'?key' * repeats} " * 40)
    assert sum(work) <= 16 * 300**3
