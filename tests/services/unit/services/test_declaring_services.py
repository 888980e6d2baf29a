"""Which services a program may declare."""

import abc

import pytest

from coterie import App, services
from coterie.errors import InvalidConfiguration
from coterie.services import service
from coterie.services.catalog import services_of

pytestmark = pytest.mark.ci


class Greeter:
    async def greet(self, name: str) -> str:
        return f"hello {name}"


def test_no_service_is_declared_twice() -> None:
    app = App("a")
    service(app)(Greeter)
    with pytest.raises(InvalidConfiguration, match="service 'Greeter' twice"):
        service(app)(Greeter)


def test_a_service_may_have_another_name() -> None:
    app = App("a")
    assert service(app, name="Hello")(Greeter) is Greeter
    assert list(services_of(app).services) == ["Hello"]


def test_a_client_of_a_service_shares_its_declaration() -> None:
    app = App("a")
    service(app)(Greeter)
    client = services.client(app, Greeter)
    assert services_of(app).clients["Greeter"] is services_of(app).services["Greeter"]
    assert client.greet.__name__ == "greet"


class Opened:
    def __init__(self, path: str) -> None:
        self.path = path

    async def read(self) -> str:
        return self.path


class Unfinished(abc.ABC):
    async def read(self) -> str:
        return self._path()

    @abc.abstractmethod
    def _path(self) -> str: ...


def test_a_service_that_no_node_can_make_is_refused() -> None:
    with pytest.raises(
        InvalidConfiguration, match=r"Opened must not require .*: missing a required arg.* 'path'"
    ):
        service(App("a"))(Opened)
    with pytest.raises(InvalidConfiguration, match="Unfinished is abstract: it lacks _path"):
        service(App("a"))(Unfinished)
    for elsewhere in (Opened, Unfinished):
        services.client(App("a"), elsewhere)  # Others may run it, under this name.
