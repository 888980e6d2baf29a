"""Two-phase commit cannot be simulated."""

from coterie._core.node import App
from coterie.errors import InvalidConfiguration
from coterie.two_phase import Database

from ..stage import Plugin
from ..trial import Trial


class _TwoPhase(Plugin):
    @classmethod
    def prepare(cls, trial: Trial, app: App) -> None:
        databases = app.declared(Database)
        if databases:
            raise InvalidConfiguration(
                f"the database {min(databases)!r} of coterie.two_phase cannot be simulated",
                hint="the simulator supports app.sqlalchemy and coterie.django, but not two-phase commit",
            )


PLUGIN = _TwoPhase
