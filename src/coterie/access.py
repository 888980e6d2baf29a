"""Who may do what: principals, roles, and receipts of what was done."""

from .kernel.rules import ANYONE, MEMBERS, Question, Role, acting_as, allow, principal
from .ports.context import Principal
from .security.ledger import Ledger, Receipt, verify_receipt

__all__ = [
    "ANYONE",
    "MEMBERS",
    "Ledger",
    "Principal",
    "Question",
    "Receipt",
    "Role",
    "acting_as",
    "allow",
    "principal",
    "verify_receipt",
]
