"""The same day of the next month: nobody can subscribe on a day that the next month lacks.

MENDED=1 takes the last day of that month.
"""

import calendar
import os
import uuid
from datetime import UTC, date, datetime

from coterie import App
from coterie.services import client, service
from coterie.testing import Simulation

MENDED = os.environ.get("MENDED") == "1"

app = App("memberships")
simulation = Simulation(app)
renewals = app.map("renewals", date)


def a_month_after(day: date) -> date:
    year, month = day.year + day.month // 12, day.month % 12 + 1
    return date(year, month, min(day.day, calendar.monthrange(year, month)[1]) if MENDED else day.day)


@service(app)
class Memberships:
    async def subscribe(self, member: str) -> None:
        await renewals.put(member, a_month_after(datetime.now(UTC).date()))


memberships = client(app, Memberships)


@simulation.workload
async def visitor() -> None:
    await memberships.subscribe(uuid.uuid4().hex[:12])
