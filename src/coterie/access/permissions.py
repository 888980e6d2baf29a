"""Decides who may do what: role-based access control, with conditions. No I/O."""

from __future__ import annotations

import functools
import logging
import re
from collections.abc import Callable, Iterator, Mapping
from fnmatch import translate
from typing import Any, NoReturn, TypeAlias, get_args

from coterie.errors import InvalidConfiguration, PermissionDenied, most_similar
from coterie._core.kernel.declarations import Declarations
from .rules import ANYONE, MEMBERS, Action, Grant, Question, Role, Rule
from coterie._core.ports.context import CURRENT, Call, Principal

__all__ = ["OBSERVER", "OPERATOR", "VIEWER", "Permissions"]

_log = logging.getLogger("coterie.security")

VIEWER: Role = Role("coterie-viewer", "coterie:pages", "coterie:metrics")
"""May see the gateway's own pages. Every app has this role."""
OBSERVER: Role = Role("coterie-observer", VIEWER, "coterie:console")
"""May also look at the console, except for stored values, events and the arguments of runs."""
OPERATOR: Role = Role("coterie-operator", OBSERVER, "coterie:operate")
"""May also see that data and act in the console, with the rights of the app itself."""
_EDGE = Role("coterie-edge", "coterie:edge")
"""May connect as an edge node, which reads and writes maps without passing through a method."""
Held: TypeAlias = frozenset[str | Role]
_MAX_CACHED = 10_000
_MISS: tuple[None, Held] = (None, frozenset())


@functools.lru_cache(maxsize=1024)
def _expanded(roles: frozenset[Role]) -> Held:
    return frozenset(each for role in roles for each in role.expanded())


class Permissions:
    """The rules and grants of an app. Raises `InvalidConfiguration` for a rule that nobody can meet."""

    def __init__(
        self, app: Declarations, denied: Callable[[Principal, str, str, str], None] | None = None
    ) -> None:
        self.rules: dict[tuple[Action, str], Rule] = dict(app.rules)
        for page in ("pages", "metrics", "console"):
            self.rules["view", page] = Rule((f"coterie:{page}",), None, "built in")
        self.rules["manage", "the cluster"] = Rule(("coterie:operate",), None, "built in")
        self.rules["connect", "as an edge"] = Rule(("coterie:edge",), None, "built in")
        self.roles: dict[str, Role] = {}
        self._by_action = {
            action: {target: rule for (of, target), rule in self.rules.items() if of == action}
            for action in get_args(Action)
        }
        self._exact: dict[str, list[tuple[Role, str]]] = {}
        self._patterns: list[tuple[re.Pattern[str], tuple[Role, str]]] = []
        for grant in app.grants:
            self._add_grant(grant)
        self._denied = denied
        """Is called with the principal, the action, the target and the reason of each denial."""
        self._cache: dict[str, tuple[Principal, Held]] = {}
        """By name, since hashing a whole principal would cost more than the rest of a check."""
        self._broken: set[str] = set()
        named = [each for rule in self.rules.values() for each in rule.who if isinstance(each, Role)]
        roots = (OPERATOR, _EDGE, *named, *(grant.role for grant in app.grants))
        known = [each for role in roots for each in role.expanded() if each not in {ANYONE, MEMBERS}]
        for each in known:
            if isinstance(each, Role) and self.roles.setdefault(each.name, each) is not each:
                raise InvalidConfiguration(f"there are two roles called {each.name!r}", hint="rename one")
        permissions = sorted({each for each in known if isinstance(each, str)})
        for rule in self.rules.values():
            for each in rule.who:
                if isinstance(each, str) and each not in permissions:
                    near = most_similar(each, permissions)
                    raise InvalidConfiguration(
                        f"no role holds the permission {each!r} ({rule.where})",
                        hint=f"did you mean {near!r}?"
                        if near
                        else f"app.grant(Role(..., {each!r}), to=[...])",
                    )

    def check(self, who: Principal, action: Action, target: str) -> None:
        """Raise `PermissionDenied` unless a rule lets `who` in from outside the app.

        This runs before a request is decoded, so `authorize` has to follow it.
        """
        rule = self.rules.get((action, target))
        if rule is None or MEMBERS in rule.who:
            self._deny(who, action, target, "only the app itself may")
        if self._held_by(who).isdisjoint(rule.who):
            self._deny(who, action, target, f"that needs {rule}")

    def admits(self, who: Principal, action: Action, target: str) -> bool:
        """Return whether `check` would pass, without recording a denial."""
        rule = self.rules.get((action, target))
        return rule is not None and not self._held_by(who).isdisjoint(rule.who)

    def authorize(
        self,
        action: Action,
        target: str,
        key: str = "",
        arguments: Callable[[], Mapping[str, Any]] = dict,
        call: Call | None = None,
    ) -> None:
        """Raise `PermissionDenied` if a rule forbids this in `call`, by default the current one."""
        rule = self._by_action[action].get(target)
        if rule is None:
            return
        metadata = (call or CURRENT.get()).metadata
        who = None if metadata is None else metadata.principal
        if who is not None:
            if MEMBERS not in rule.who and self._held_by(who).isdisjoint(rule.who):
                self._deny(who, action, target, f"that needs {rule}")
            if rule.when and not self._meets(
                rule.when, Question(who, action, target, key or None, arguments())
            ):
                self._deny(who, action, target, "the condition of its rule is not met")

    def holds(self, who: Principal, permission: str) -> bool:
        """Return whether one of the roles of `who` holds a permission."""
        return permission in self._held_by(who)

    def explain(self, who: Principal, action: Action, target: str) -> tuple[str, list[str]]:
        """Return whether `who` may do this (`yes`, `no` or `conditionally`), and the reasons."""
        rule = self.rules.get((action, target))
        if rule is None or MEMBERS in rule.who:
            if action == "manage":
                return "no", ["there is no rule, so a principal may manage only its own runs"]
            if action in {"call", "subscribe"}:
                return "no", ["no rule opens it, so only the app's own code may"]
            return "yes", ["there is no rule, so any method that it may call can do this for it"]
        reasons = [f"the rule needs {rule} ({rule.where})"]
        if rule.when is not None:
            reasons.append("its `when` must also accept the arguments or the key")
        for role, source in self._roles_of(who):
            if not set(rule.who).isdisjoint(role.expanded()):
                answer = "conditionally" if rule.when else "yes"
                return answer, [*reasons, f"{who} has the role {role}, {source}"]
        held = ", ".join(role.name for role, _ in self._roles_of(who) if role is not ANYONE)
        enough = ", ".join(name for name, role in self.roles.items() if set(rule.who) & set(role.expanded()))
        return "no", [*reasons, f"roles of {who}: {held or 'none'}", f"roles that would allow it: {enough}"]

    def _roles_of(self, who: Principal) -> Iterator[tuple[Role, str]]:
        """Yield each role of a principal, and where it comes from."""
        yield ANYONE, "as everybody does"
        for name in who.roles:
            if name in self.roles:
                yield self.roles[name], "from its credential"
        for name in (str(who), *(f"group:{group}" for group in who.groups)):
            yield from self._exact.get(name, ())
            yield from (granted for pattern, granted in self._patterns if pattern.match(name))

    def _add_grant(self, grant: Grant) -> None:
        for pattern in grant.patterns:
            granted = grant.role, f"granted to {pattern} ({grant.where})"
            if "*" in pattern:  # Only * is special: "*[bot]" matches names that end with "[bot]".
                escaped = pattern.replace("[", "[[]").replace("?", "[?]")
                self._patterns.append((re.compile(translate(escaped)), granted))
            else:
                self._exact.setdefault(pattern, []).append(granted)

    def _held_by(self, who: Principal) -> Held:
        """Return the roles and permissions of a principal, from the cache if possible."""
        cached, held = self._cache.get(who.name, _MISS)
        if cached != who:
            if len(self._cache) >= _MAX_CACHED:
                self._cache.clear()
            held = _expanded(frozenset(role for role, _ in self._roles_of(who)))
            self._cache[who.name] = who, held
        return held

    def _meets(self, when: Callable[[Question], bool], question: Question) -> bool:
        try:
            return when(question) is True
        except Exception:  # noqa: BLE001 - a broken condition denies
            if question.target not in self._broken:
                self._broken.add(question.target)
                _log.exception("the condition of the rule for %s failed, so it denies", question.target)
            return False

    def _deny(self, who: Principal, action: Action, target: str, reason: str) -> NoReturn:
        if self._denied is not None:
            self._denied(who, action, target, reason)
        raise PermissionDenied(
            f"{who} may not {action} {target}: {reason}", hint="`coterie security can` explains why"
        )
