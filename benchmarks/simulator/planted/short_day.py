"""A day of 23 hours: after the clocks have gone forward, the books of one day are closed twice.

The nightly job takes yesterday to be 24 hours ago. MENDED=1 counts in days of the calendar.
"""

import os
import random
from collections import Counter
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from coterie import App, Tick
from coterie.testing import Simulation

MENDED = os.environ.get("MENDED") == "1"
ZONE = "Europe/Berlin"

app = App("books")
simulation = Simulation(app)
takings = app.map("takings", int)
closings = app.map("closings", tuple[str, int])


@app.cron("30 0 * * *", tz=ZONE)
async def close_yesterday(tick: Tick) -> None:
    if MENDED:
        day = datetime.fromtimestamp(tick.due, ZoneInfo(ZONE)).date() - timedelta(days=1)
    else:
        day = datetime.fromtimestamp(tick.due - 86400, ZoneInfo(ZONE)).date()
    await closings.put(str(tick.due), (str(day), await takings.get(str(day), 0)))


@simulation.workload(pause_s=2)
async def till() -> None:
    today, cents = datetime.now(ZoneInfo(ZONE)).date(), random.randint(1, 5000)
    await takings.update(str(today), lambda total: total + cents, default=0)


@simulation.always
async def each_day_is_closed_once() -> None:
    for day, count in Counter([closing.value[0] async for closing in closings.scan()]).items():
        assert count == 1, f"{day} was closed {count} times"
