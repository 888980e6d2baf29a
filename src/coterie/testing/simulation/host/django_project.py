"""One Django project for all hosts.

Django keeps its settings, models and signals in modules, and importing a large project takes seconds. So the
project is imported once, before universes are forked, and its hosts share all modules. Database connections
are per thread, and locks are per process. `patch` separates the remaining state that only works within one
process.
"""

import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any

from coterie._core.concurrency.synchronous.presence import Presence
from coterie._core.sql.tables import BaseTables
from coterie.errors import InvalidArgument

from .patched_threads import after_round_trip
from .patches import Patches, current_environment

_MAIL_MODULE = "django.core.mail.backends.locmem"


def is_set_up() -> bool:
    """Return whether this process has set up a Django project."""
    registry = sys.modules.get("django.apps")
    return registry is not None and bool(registry.apps.ready)


def refuse_second_version() -> None:
    """Raise `InvalidArgument` in a Django project, whose hosts cannot run different versions."""
    if is_set_up():
        raise InvalidArgument(
            "an upgrade of a Django project cannot be simulated, because all hosts share its modules",
            hint="leave out --from, and compare the two versions with `coterie check --against`",
        )


def prepare() -> None:
    """Keep mail in memory, and do Django's lazy imports now, so that each forked simulation need not."""
    settings = import_module("django.conf").settings
    settings.EMAIL_BACKEND = f"{_MAIL_MODULE}.EmailBackend"
    vars(import_module("django.core.mail")).setdefault("outbox", [])
    if getattr(settings, "ROOT_URLCONF", None):
        _ = import_module("django.urls").get_resolver().reverse_dict
    import_module("django.template").engines.all()


def patch(patches: Patches) -> None:
    """Keep each process from using the nodes, connections and errors of other processes."""
    _separate(patches, Presence, "running", list)
    _separate(patches, BaseTables, "_wakers", set)
    _separate(patches, BaseTables, "_notified_at", dict)
    patches.when_imported("django.test.client", partial(_separate_view_errors, patches))
    patches.when_imported("django.db.backends.postgresql.base", partial(_separate_database_pools, patches))
    patches.when_imported("sqlalchemy.engine.base", partial(_separate_engine_pools, patches))
    patches.when_imported("kombu.pools", partial(_lift_producer_limit, patches))
    patches.when_imported(_MAIL_MODULE, partial(_delay_mail, patches))


def _separate(patches: Patches, owner: type, name: str, initial: Callable[[], object]) -> None:
    """Give an attribute of the instances of `owner` a separate value in each process."""

    def key() -> str:
        here = current_environment()
        if here is None:
            return name
        return f"{name} in {here.identity}"

    def read(instance: object) -> object:
        return vars(instance).setdefault(key(), initial())

    def write(instance: object, value: object) -> None:
        vars(instance)[key()] = value

    setattr(owner, name, property(read, write))
    patches.on_close(delattr, owner, name)


def _separate_view_errors(patches: Patches, client: ModuleType) -> None:
    """Keep a view's exception in its own process. Django signals it to every active test client."""
    _separate(patches, client.ClientMixin, "exc_info", lambda: None)


def _separate_database_pools(patches: Patches, backend: ModuleType) -> None:
    """Django keeps its pools in a class attribute, but their sockets and threads belong to one process."""
    by_process: dict[object, dict[str, object]] = {}
    pools = property(lambda _: by_process.setdefault(current_environment(), {}))
    patches.replace(backend.DatabaseWrapper, "_connection_pools", lambda _: pools)


def _separate_engine_pools(patches: Patches, base: ModuleType) -> None:
    """Give each process its own pool for an engine of SQLAlchemy, which is usually a module's global."""

    def pools_of(engine: object) -> dict[object, Any]:
        pools: dict[object, Any] = vars(engine).setdefault("pool of each process", {})
        return pools

    def read(engine: object) -> object:
        here = current_environment()
        if here is None:
            return vars(engine)["pool"]
        pools = pools_of(engine)
        if here not in pools:
            pools[here] = vars(engine)["pool"].recreate()
        return pools[here]

    def write(engine: object, pool: object) -> None:
        here = current_environment()
        if here is None or "pool" not in vars(engine):
            vars(engine)["pool"] = pool
        if here is not None:
            pools_of(engine)[here] = pool

    base.Engine.pool = property(read, write)
    patches.on_close(delattr, base.Engine, "pool")


def _lift_producer_limit(patches: Patches, pools: ModuleType) -> None:
    """A process that is killed in `.delay()` never returns its producer, so a limited pool would run dry."""
    patches.simulate(pools, {"set_limit": lambda _here, original, *_args, **_options: original(None)})


def _delay_mail(patches: Patches, backend: ModuleType) -> None:
    patches.simulate(backend.EmailBackend, {"send_messages": after_round_trip})
