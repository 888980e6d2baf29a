"""Lists the methods of an app's services for the simulator's coverage report."""

from collections.abc import Iterable

from coterie._core.node import App
from coterie.services.catalog import services_of

from ..stage import Plugin


class _Services(Plugin):
    @classmethod
    def parts(cls, app: App) -> Iterable[str]:
        services = services_of(app).services.values()
        return [f"method {each.target}" for service in services for each in service.methods.values()]


PLUGIN = _Services
