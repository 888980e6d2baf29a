"""The table `[tool.coterie.races]` in a project's `pyproject.toml`."""

import tomllib
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec

from coterie.errors import InvalidConfiguration

_BOOKKEEPING = ("django_session", "django_admin_log")


class _Table(msgspec.Struct, forbid_unknown_fields=True, rename="kebab"):
    accept: tuple[str, ...] = ()
    ignore_tables: tuple[str, ...] = ()


@dataclass(frozen=True)
class Settings:
    """A project's settings for the race search: the races that it accepts, and the tables to ignore."""

    root: Path
    accepted: tuple[str, ...] = ()
    ignored_tables: tuple[str, ...] = ()

    def accepts(self, title: str) -> bool:
        """Return whether a finding is known, and does not fail the run."""
        return title in self.accepted or any(fnmatchcase(title, pattern) for pattern in self.accepted)

    def ignores(self, table: str) -> bool:
        """Return whether differences in a table do not count."""
        return any(fnmatchcase(table, pattern) for pattern in (*_BOOKKEEPING, *self.ignored_tables))


def read_settings(folder: Path) -> Settings:
    """Read the nearest `pyproject.toml` in or above `folder`, if there is one."""
    for root in (folder, *folder.parents):
        path = root / "pyproject.toml"
        if path.is_file():
            table = _read_table(path)
            return Settings(root, table.accept, table.ignore_tables)
    return Settings(folder)


def _read_table(path: Path) -> _Table:
    try:
        document = tomllib.loads(path.read_text("utf-8-sig"))
        return msgspec.convert(document.get("tool", {}).get("coterie", {}).get("races", {}), _Table)
    except UnicodeDecodeError:
        raise InvalidConfiguration(
            f"{path} cannot be read: it is not UTF-8", hint="save it as UTF-8"
        ) from None
    except (tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
        raise InvalidConfiguration(
            f"[tool.coterie.races] in {path} cannot be read: {error}",
            hint="it takes `accept` and `ignore-tables`, and each is a list of strings",
        ) from None
