"""The registry of an app's declared services, clients and default policies."""

from collections.abc import Callable
from typing import Any

from coterie._core.kernel.declarations import Declarations

from .apps.providers import Provider
from .calling.clients import ClientSpec
from .resilience import Listener, Policy
from .spec import Admission, ServiceSpec


class ServiceCatalog:
    """The services and clients of one app."""

    def __init__(self) -> None:
        self.services: dict[str, ServiceSpec] = {}
        """The services that each node hosts, by name."""
        self.clients: dict[str, ServiceSpec] = {}
        """The services that have a client, whether or not this version of the app hosts them."""
        self.tuned: list[ClientSpec] = []
        """The clients that have their own policy or balancer, or that call another app."""
        self.proxies: dict[type, Callable[..., Any]] = {}
        """Client factories for the classes that other extensions declare, such as actors."""
        self.policy: Policy | None = None
        """The policy of all clients, unless a service, a method or a client has its own."""
        self.admission: Admission | None = None
        """The default concurrency limit, for services that do not set their own."""
        self.listeners: list[Listener] = []
        """The listeners for policy events, which the app has registered with `on_policy`."""

    @property
    def providers(self) -> list[Provider]:
        """The other apps that the clients call."""
        return [client.provider for client in self.tuned if client.provider is not None]

    def find(self, cls: type) -> ServiceSpec | None:
        """Return the service or the client that was declared for `cls`."""
        return next(
            (each for each in (*self.services.values(), *self.clients.values()) if each.cls is cls), None
        )


def services_of(app: Declarations) -> ServiceCatalog:
    """Return the services and clients that `app` declares."""
    return app.state(ServiceCatalog)
