"""Who may do what: principals, roles, tenants, keys, and receipts of what was done."""

from .kernel.rules import ANYONE, MEMBERS, Question, Role, acting_as, allow, principal
from .kernel.tenancy import Quota, as_tenant
from .ports.codec import EncryptionKeys
from .ports.context import Principal
from .security.ledger import Ledger, Receipt, verify_receipt

__all__ = [
    "ANYONE",
    "MEMBERS",
    "EncryptionKeys",
    "Ledger",
    "Principal",
    "Question",
    "Quota",
    "Receipt",
    "Role",
    "acting_as",
    "allow",
    "as_tenant",
    "principal",
    "verify_receipt",
]
