"""Role-based access control: who may call a method, start a task, use a map, and so on.

The core authenticates callers, and then asks `app.authorizer` what each caller may do. An app's first rule or
grant replaces the default authorizer with `Permissions`. An app that declares no rules therefore needs
nothing from this package.

Start reading at `rules`, which defines `Role` and `allow`. `declarations` has `grant` and `restrict`, and
`permissions` evaluates the rules.
"""

from .declarations import grant, restrict
from .permissions import AccessBlock, Permissions, permissions_of
from .rules import ANYONE, MEMBERS, Question, Role, Rule, Who, allow, rule_of

__all__ = [
    "ANYONE",
    "MEMBERS",
    "AccessBlock",
    "Permissions",
    "Question",
    "Role",
    "Rule",
    "Who",
    "allow",
    "grant",
    "permissions_of",
    "restrict",
    "rule_of",
]
