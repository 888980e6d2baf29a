"""Decides who may do what: role-based access control, with conditions. No I/O."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any, NoReturn, Protocol

from ..context import Principal
from ..errors import InvalidConfiguration, PermissionDenied, most_similar
from ..runtime.declarations import Declarations
from ..runtime.rules import ANYONE, MEMBERS, Action, Question, Role, Rule

__all__ = ["VIEWER", "Permissions"]

_log = logging.getLogger("coterie.security")

VIEWER: Role = Role("coterie-viewer", "coterie:pages", "coterie:metrics")
"""May see the gateway's own pages. Every app has this role."""
_MAX_CACHED = 10_000


class Recorder(Protocol):
    """Learns of decisions. `used` may raise, which refuses the operation."""

    def used(self, who: Principal | None, action: str, target: str, key: str = "") -> None: ...

    def denied(self, who: Principal, action: str, target: str, reason: str) -> None: ...


class Permissions:
    """The rules and grants of an app. Raises `InvalidConfiguration` for a rule that nobody can meet."""

    def __init__(self, app: Declarations, recorder: Recorder | None = None) -> None:
        self.rules: dict[tuple[Action, str], Rule] = dict(app.rules)
        for page in ("pages", "metrics"):
            self.rules["view", page] = Rule((f"coterie:{page}",), None, False, "built in")
        self.roles: dict[str, Role] = {}
        self._grants = tuple(app.grants)
        self._recorder = recorder
        self._held: dict[Principal, frozenset[str | Role]] = {}
        self._broken: set[str] = set()
        named = [each for rule in self.rules.values() for each in rule.who if isinstance(each, Role)]
        roots = (VIEWER, *named, *(grant.role for grant in self._grants))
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
        if (self._held.get(who) or self._resolve(who)).isdisjoint(rule.who):
            self._deny(who, action, target, f"that needs {rule}")

    def authorize(
        self,
        who: Principal | None,
        action: Action,
        target: str,
        key: str = "",
        arguments: Callable[[], Mapping[str, Any]] = dict,
    ) -> None:
        """Raise `PermissionDenied` if a rule forbids the app's code to do this for `who`."""
        rule = self.rules.get((action, target))
        if rule is None:
            return
        if who is not None:
            if (self._held.get(who) or self._resolve(who)).isdisjoint(rule.who) and MEMBERS not in rule.who:
                self._deny(who, action, target, f"that needs {rule}")
            if rule.when and not self._meets(rule.when, Question(who, action, target, key, arguments())):
                self._deny(who, action, target, "the condition of its rule is not met")
        if rule.audit and self._recorder is not None:
            self._recorder.used(who, action, target, key)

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
                return "conditionally" if rule.when else "yes", [
                    *reasons,
                    f"{who} has the role {role}, {source}",
                ]
        held = ", ".join(role.name for role, _ in self._roles_of(who) if role is not ANYONE)
        enough = ", ".join(name for name, role in self.roles.items() if set(rule.who) & set(role.expanded()))
        return "no", [*reasons, f"roles of {who}: {held or 'none'}", f"roles that would allow it: {enough}"]

    def _roles_of(self, who: Principal) -> Iterator[tuple[Role, str]]:
        """Yield each role of a principal, and where it comes from."""
        yield ANYONE, "as everybody does"
        for name in who.roles:
            if name in self.roles:
                yield self.roles[name], "from its credential"
        names = [str(who), *(f"group:{group}" for group in who.groups)]
        for grant in self._grants:
            for pattern in grant.patterns:
                # Only * is special: a name such as "renovate[bot]" means itself.
                if any(fnmatchcase(name, pattern.replace("[", "[[]").replace("?", "[?]")) for name in names):
                    yield grant.role, f"granted to {pattern} ({grant.where})"

    def _resolve(self, who: Principal) -> frozenset[str | Role]:
        if len(self._held) >= _MAX_CACHED:
            self._held.clear()
        held = self._held[who] = frozenset(
            each for role, _ in self._roles_of(who) for each in role.expanded()
        )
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
        if self._recorder is not None:
            self._recorder.denied(who, action, target, reason)
        raise PermissionDenied(
            f"{who} may not {action} {target}: {reason}", hint="`coterie can` explains why"
        )
