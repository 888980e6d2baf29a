"""A duration may be a `timedelta`, and is read back as a number."""

from datetime import timedelta
from typing import assert_type
from zoneinfo import ZoneInfo

from coterie import App, NodeConfig, Retry, SchedulePolicy
from coterie.events import Hopping
from coterie.services import Policy

HOUR = timedelta(hours=1)
app = App("typed")


@app.task(retry=Retry(base_s=HOUR, only=(OSError,)), timeout_s=HOUR)
def count() -> int:
    return 1


app.cron("0 3 * * *", tz=ZoneInfo("UTC"), policy=SchedulePolicy(grace_s=HOUR))(count)
assert_type(count.sync.options(after_s=HOUR).start().result(timeout_s=HOUR), int)
assert_type(Policy(timeout_s=HOUR).timeout_s, float | None)
assert_type(NodeConfig(lease_s=HOUR).lease_s, float)
assert_type(Hopping(HOUR, every_s=HOUR).every_s, float)
Retry(base_s="1h")  # wrong
