"""Decides who may do what: role-based access control, with conditions. No I/O."""

import functools
import logging
import re
from collections.abc import Callable, Iterator, Mapping
from fnmatch import translate
from typing import ClassVar

from coterie import App, Authorizer, Principal, Workflow
from coterie._core.errors import most_similar
from coterie._core.kernel.authorization import OBSERVER, OPERATOR, VIEWER
from coterie._core.node.extensions import Extension
from coterie.errors import InvalidConfiguration

from .rules import ANYONE, MEMBERS, Grant, Question, Role, Rule, Who, allow

_log = logging.getLogger("coterie.security")

_VIEWER = Role(VIEWER, "coterie:pages", "coterie:metrics")
_OBSERVER = Role(OBSERVER, _VIEWER, "coterie:console")
_OPERATOR = Role(OPERATOR, _OBSERVER, "coterie:operate")
_BUILT_IN = {
    ("view", "pages"): "coterie:pages",
    ("view", "metrics"): "coterie:metrics",
    ("view", "console"): "coterie:console",
    ("manage", "the cluster"): "coterie:operate",
}
type Held = frozenset[str | Role]
_TWO_AUTHORIZERS = "the app {!r} has rules or grants, and also an authorizer of its own"
_MAX_CACHED = 10_000
_MISS: tuple[None, Held] = (None, frozenset())


@functools.lru_cache(maxsize=1024)
def _expanded(roles: frozenset[Role]) -> Held:
    held: set[str | Role] = set()
    for role in roles:
        held.update(role.expanded())
    return frozenset(held)


class AccessBlock(Extension):
    """Stops a node from starting if a rule cannot be satisfied, or would never be enforced."""

    name = "rules"
    order = 0
    commands: ClassVar[tuple[str, ...]] = (f"{__package__}.cli",)

    async def open(self) -> None:
        app = self.runtime.app
        if not isinstance(app.authorizer, Permissions):
            raise InvalidConfiguration(_TWO_AUTHORIZERS.format(app.name), hint="remove one of the two")
        app.authorizer.validate()
        for name, workflow in app.declared(Workflow).items():
            if hasattr(getattr(workflow, "__wrapped__", None), "__coterie_allow__"):
                raise InvalidConfiguration(
                    f"@allow has no effect on the task or workflow {name!r}",
                    hint="use restrict(app, ..., start=...)",
                )


def permissions_of(app: App) -> Permissions:
    """Return the rules and grants of `app`. They become its authorizer once the first one is added."""
    permissions = app.state(Permissions)
    permissions.app = app
    return permissions


class Permissions(Authorizer):
    """The rules and grants of an app. Extensions add the rules of their own declarations here."""

    app: App
    """The app whose rules these are."""
    hint: str | None = "`coterie security can` explains why"

    def __init__(self) -> None:
        self.is_restrictive: bool = False
        self.rules: dict[tuple[str, str], Rule] = {
            key: Rule((permission,), None, "built in") for key, permission in _BUILT_IN.items()
        }
        """The rules, keyed by action and target."""
        self.operations: dict[tuple[str, str], None] = {}
        """Every action and target that was passed to `restrict`, with or without a rule."""
        self._roots = [_OPERATOR]
        self._roles: dict[str, Role] | None = None
        """All roles by name, cached by `validate`."""
        self._exact: dict[str, list[tuple[Role, str]]] = {}
        self._patterns: list[tuple[re.Pattern[str], tuple[Role, str]]] = []
        self._cache: dict[str, tuple[Principal, Held]] = {}
        """Each principal's roles and permissions.

        The key is the principal's name, because hashing a whole principal would cost more than the rest of a
        check.
        """
        self._logged_failures: set[str] = set()

    def restrict(self, action: str, target: str, who: Who | None) -> None:
        """Register an operation and its rule, if any. A second rule raises `InvalidConfiguration`."""
        self.operations[action, target] = None
        if who is not None:
            if (action, target) in self.rules:
                raise InvalidConfiguration(
                    f"there are two rules for `{action} {target}`", hint="combine them into one: allow(a, b)"
                )
            self._install_and_invalidate()
            self.rules[action, target] = who if isinstance(who, Rule) else allow(who)
            self.is_restrictive = True

    def built_in(self, action: str, target: str, role: Role) -> None:
        """Add an extension's built-in role, whose permissions allow `action` on `target`."""
        if (action, target) not in self.rules:
            self._install_and_invalidate()
            self.rules[action, target] = Rule(role.holds or (role,), None, "built in")
            self._roots.append(role)

    def _grant(self, grant: Grant) -> None:
        """Give the grant's role to the principals that match its patterns."""
        self._install_and_invalidate()
        self._roots.append(grant.role)
        for pattern in grant.patterns:
            granted = grant.role, f"granted to {pattern} ({grant.where})"
            if "*" in pattern:  # Only * is special: "*[bot]" matches names that end with "[bot]".
                escaped = pattern.replace("[", "[[]").replace("?", "[?]")
                self._patterns.append((re.compile(translate(escaped)), granted))
            else:
                self._exact.setdefault(pattern, []).append(granted)

    def _install_and_invalidate(self) -> None:
        if self.app.authorizer is not self and type(self.app.authorizer) is not Authorizer:
            raise InvalidConfiguration(_TWO_AUTHORIZERS.format(self.app.name), hint="remove one of the two")
        self.app.use(AccessBlock)
        self.app.authorizer = self
        self._roles = None
        self._cache.clear()

    def validate(self) -> Mapping[str, Role]:
        """Return all roles by name. Raises `InvalidConfiguration` for a rule that cannot be satisfied."""
        if self._roles is not None:
            return self._roles
        roles: dict[str, Role] = {}
        roots = list(self._roots)
        for rule in self.rules.values():
            roots += [each for each in rule.who if isinstance(each, Role)]
        known: list[str | Role] = []
        for role in roots:
            known += [each for each in role.expanded() if each not in {ANYONE, MEMBERS}]
        for each in known:
            if isinstance(each, Role) and roles.setdefault(each.name, each) is not each:
                raise InvalidConfiguration(f"there are two roles called {each.name!r}", hint="rename one")
        permissions = sorted({each for each in known if isinstance(each, str)})
        for rule in self.rules.values():
            for each in rule.who:
                if isinstance(each, str) and each not in permissions:
                    near = most_similar(each, permissions)
                    hint = f"did you mean {near!r}?" if near else f"grant(app, Role(..., {each!r}), to=[...])"
                    raise InvalidConfiguration(
                        f"no role holds the permission {each!r} ({rule.where})", hint=hint
                    )
        self._roles = roles
        return roles

    @property
    def roles(self) -> Mapping[str, Role]:
        return self.validate()

    def admit(self, who: Principal, action: str, target: str) -> str:
        rule = self.rules.get((action, target))
        if rule is None or MEMBERS in rule.who:
            return "only the app itself is allowed"
        if self._held_by(who).isdisjoint(rule.who):
            return f"that needs {rule}"
        return ""

    def check(
        self,
        who: Principal,
        action: str,
        target: str,
        key: str,
        arguments: Callable[[], Mapping[str, object]] | None,
    ) -> str:
        rule = self.rules.get((action, target))
        if rule is None:
            return super().check(who, action, target, key, arguments)
        if MEMBERS not in rule.who and self._held_by(who).isdisjoint(rule.who):
            return f"that needs {rule}"
        if rule.when is None or arguments is None:
            return ""
        is_met = self._meets(rule.when, Question(who, action, target, key or None, arguments()))
        return "" if is_met else "the condition of its rule is not met"

    def holds(self, who: Principal, permission: str) -> bool:
        """Return whether one of the roles of `who` holds a permission."""
        return permission in self._held_by(who)

    def explain(self, who: Principal, action: str, target: str) -> tuple[str, list[str]]:
        """Return whether `who` may perform the action (`yes`, `no` or `conditionally`), and the reasons."""
        rule = self.rules.get((action, target))
        if rule is None or MEMBERS in rule.who:
            if action == "manage":
                return "no", ["there is no rule, so a principal may manage only its own runs"]
            if action in {"call", "subscribe"}:
                return "no", ["no rule allows this, so only the app's own code can do it"]
            return "yes", [
                "there is no rule, so any method that the principal may call can do this on its behalf"
            ]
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
        """Yield each role of a principal, with a description of how the principal got the role."""
        yield ANYONE, "which every principal has"
        for name in who.roles:
            if name in self.roles:
                yield self.roles[name], "from its credential"
        for name in (str(who), *(f"group:{group}" for group in who.groups)):
            yield from self._exact.get(name, ())
            yield from (granted for pattern, granted in self._patterns if pattern.match(name))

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
            if question.target not in self._logged_failures:
                self._logged_failures.add(question.target)
                _log.exception(
                    "the condition of the rule for %s raised an error, so access is denied", question.target
                )
            return False
