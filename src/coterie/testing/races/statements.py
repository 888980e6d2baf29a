"""Classifies SQL statements as reads, writes, locks or transaction control. No I/O."""

import enum
import re
from typing import NamedTuple


class Verb(enum.StrEnum):
    """What a statement does, in the words of the report."""

    READ = "reads"
    LOCK_ROWS = "locks rows of"
    LOCK = "takes a lock"
    LOCK_FOR_SESSION = "takes an advisory lock"
    UNLOCK = "releases an advisory lock"
    INSERT = "inserts into"
    UPDATE = "updates"
    DELETE = "deletes from"
    SAVEPOINT = "uses a savepoint"
    TRANSACTION = "controls its transaction with raw SQL"


class Statement(NamedTuple):
    """A classified SQL statement.

    `tables` names the tables that it writes, or else the first table that it reads, in lowercase.
    """

    verb: Verb
    tables: list[str]
    text: str = ""
    """The SQL in lowercase, without its comments and strings."""

    @property
    def only_inserts(self) -> bool:
        """Whether the statement adds rows to one table, and neither changes nor locks an existing row."""
        return self.verb is Verb.INSERT and not self.is_intricate

    @property
    def is_intricate(self) -> bool:
        """Whether a write may lock more than the rows that it counts."""
        return len(self.tables) > 1 or bool(_UPSERT.search(self.text) or _FOR_UPDATE.search(self.text))

    @property
    def is_blind_insert(self) -> bool:
        """Whether the statement inserts the same rows whatever exists, or else fails."""
        return self.only_inserts and not _CONDITIONAL.search(self.text)

    @property
    def has_one_source(self) -> bool:
        """Whether a query reads one table, without joins or subqueries."""
        return len(_SOURCE.findall(self.text)) == 1 and not _COMMA_JOIN.search(self.text)

    @property
    def sources(self) -> list[str]:
        """All tables that a query reads, or an empty list if that is unclear."""
        if _COMMA_JOIN.search(self.text):
            return []
        return _FROM.findall(self.text)

    @property
    def is_write(self) -> bool:
        """Whether the statement changes rows."""
        return self.verb in {Verb.INSERT, Verb.UPDATE, Verb.DELETE}


_COMMENTS_AND_STRINGS = re.compile(r"'[^']*'|--[^\n]*|/\*.*?\*/", re.DOTALL)
_TABLE = r'(?:"?\w+"?\.)?"?([\w-]+)'
_TRANSACTION = re.compile(r"(^|;) ?(begin|start|commit|end|abort|rollback(?! to)|set transaction)\b")
_WRITE = re.compile(rf"(?:^|[;()]) ?(insert|update|delete) (?:or \w+ )?(?:into |from )?{_TABLE}")
_FROM = re.compile(rf"\b(?:from|join) {_TABLE}")
_COMMA_JOIN = re.compile(r"\bfrom (?:(?!\b(?:where|by|for)\b).)*,")
_SOURCE = re.compile(r"\b(from|join)\b")
_CONDITIONAL = re.compile(r"\b(select|conflict|ignore)\b")
_UPSERT = re.compile(r"\b(do update|or replace)\b")
_FOR_UPDATE = re.compile(r" for (no key |key )?(update|share)\b")
_OTHERS = {
    Verb.SAVEPOINT: re.compile(r"^(savepoint|release|rollback to) "),
    Verb.UNLOCK: re.compile(r"_advisory_unlock"),
    Verb.LOCK_FOR_SESSION: re.compile(r"_advisory_lock"),
    Verb.LOCK: re.compile(r"_advisory_xact_lock"),
    Verb.LOCK_ROWS: _FOR_UPDATE,
    Verb.READ: re.compile(r"^[( ]*(select|with|values|show|set|explain|pragma)\b"),
}


def parse_statement(sql: str) -> Statement:
    """Classify a statement. An unknown one is assumed to take a lock, which can only hide a race."""
    text = " ".join(_COMMENTS_AND_STRINGS.sub(" ", sql).lower().split())
    if _TRANSACTION.search(text):
        return Statement(Verb.TRANSACTION, [], text)
    writes = _WRITE.findall(text)
    if writes:
        return Statement(Verb[writes[0][0].upper()], [table for _, table in writes], text)
    for verb, pattern in _OTHERS.items():
        if pattern.search(text):
            return Statement(verb, _FROM.findall(text)[:1], text)
    return Statement(Verb.LOCK, [], text)
