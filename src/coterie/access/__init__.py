"""Roles and rules: who may call a method, start a task, use a map, and so on. See docs/permissions.md.

The core authenticates callers, and asks `app.authorizer` what they may do. The first rule or grant of an app
replaces that authorizer with `Permissions`.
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
