"""The roles, rules and grants with which an app says who may do what. `Permissions` enforces them."""

import inspect
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, cast

import msgspec

from coterie import Principal
from coterie.errors import InvalidConfiguration

_KINDS = ("user", "group", "service", "cert", "app")


class Role:
    """A named set of permissions, such as `"orders:write"`, and of other roles."""

    def __init__(self, name: str, *holds: str | Role) -> None:
        if not re.fullmatch(r"[\w-]{1,64}", name):
            raise InvalidConfiguration(f"the name of a role must be letters, digits, _ or -, got {name!r}")
        self.name: str = name
        """The name of the role."""
        self.holds: tuple[str | Role, ...] = _checked(holds)
        """The permissions and roles that it includes."""

    def __str__(self) -> str:
        return self.name

    def expanded(self) -> Iterator[str | Role]:
        """Yield this role and every permission and role that it holds, directly or through other roles."""
        yield self
        for each in self.holds:
            if isinstance(each, Role):
                yield from each.expanded()
            else:
                yield each


def _checked(given: tuple[Any, ...]) -> tuple[str | Role, ...]:
    for each in given:
        if not isinstance(each, Role) and not (isinstance(each, str) and ":" in each):
            raise InvalidConfiguration(
                f"{each!r} is neither a Role nor a permission",
                hint='a permission has a colon: "orders:write"',
            )
    return given


ANYONE: Role = Role("anyone")
"""The role that every caller has, even without credentials."""
MEMBERS: Role = Role("members")
"""Allows only the app's own code, whichever principal that code acts for. This is the default."""


class Question(msgspec.Struct, frozen=True):
    """The access request that a rule's `when` condition receives and decides on."""

    who: Principal
    action: str
    target: str
    """The object being accessed: a method such as `Shop.buy`, or the name of a map, topic or workflow."""
    key: str | None
    """The key of a map entry or an event, or the id of a run.

    It is None if the operation has no key or covers many keys. It is never an empty string, so it cannot
    accidentally equal the name of an anonymous caller.
    """
    arguments: Mapping[str, Any]
    """The method's or workflow's arguments, by name. For a scan or a watch of a map, the `prefix`."""


class Rule(msgspec.Struct, frozen=True):
    """An access rule, as returned by `allow`. A rule can also be used as a method decorator."""

    who: tuple[str | Role, ...]
    when: Callable[[Question], bool] | None
    where: str

    def __str__(self) -> str:
        return " or ".join(map(str, self.who))

    def __call__[F: Callable[..., object]](self, function: F) -> F:
        marked: Any = function
        # The marker attribute is only looked up on methods. On any other function, the rule would silently
        # have no effect.
        is_method = inspect.isfunction(marked) and "." in marked.__qualname__.rpartition("<locals>.")[2]
        if not is_method or hasattr(marked, "__coterie_allow__"):
            raise InvalidConfiguration(
                f"@allow cannot decorate {function!r}",
                hint="put one @allow directly above the `def` of a method; a class takes allow=..., "
                "and a task or a workflow takes @restrict(app, start=...)",
            )
        vars(marked)["__coterie_allow__"] = self
        return function


type Who = str | Role | Rule


def allow(*who: str | Role, when: Callable[[Question], bool] | None = None) -> Rule:
    """Return a rule that allows the principals that have any of these permissions or roles.

    Use the rule to decorate a method, or pass it as `allow=`, `read=`, `write=` and so on.

    Args:
        *who: Roles, or permissions such as `"orders:write"`.
        when: A further condition, which must be quick to evaluate. Access is denied if it raises an exception
            or returns anything other than `True`.
    """
    if not who:
        raise InvalidConfiguration(
            "allow() needs a permission or a role", hint="to allow everyone, write allow(ANYONE)"
        )
    if MEMBERS in who and len(who) > 1:
        raise InvalidConfiguration("MEMBERS cannot be combined with other roles or permissions in one rule")
    if inspect.iscoroutinefunction(when):
        raise InvalidConfiguration("`when` must be a plain function, not `async def`")
    return Rule(_checked(who), when, _caller())


class Grant:
    """Gives a role to the principals that match one of the patterns."""

    def __init__(self, role: Role, to: Iterable[str]) -> None:
        if type(role) is not Role or MEMBERS in role.expanded():
            raise InvalidConfiguration(f"{role} cannot be granted", hint='use Role("clerk", "orders:write")')
        self.role: Role = role
        self.patterns: tuple[str, ...] = (to,) if isinstance(to, str) else tuple(to)
        self.where: str = _caller()
        for pattern in self.patterns:
            kind, _, name = pattern.partition(":")
            if kind not in _KINDS or not name:
                raise InvalidConfiguration(
                    f"{pattern!r} cannot match any principal",
                    hint=f"write KIND:NAME; the kinds are {', '.join(_KINDS)}",
                )


def _caller() -> str:
    """Return the file and line of the user code that is making a declaration."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("coterie."):
        frame = frame.f_back
    return "" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


def rule_of(cls: type[object], name: str) -> Rule | None:
    """Return the `@allow` rule of a method, or else the rule of the method that it overrides."""
    for base in cls.__mro__:
        marked = inspect.unwrap(vars(base).get(name, object), stop=lambda f: hasattr(f, "__coterie_allow__"))
        if hasattr(marked, "__coterie_allow__"):
            return cast("Rule", marked.__coterie_allow__)
    return None
