"""`coterie` exports few names, and says where the others are."""

from __future__ import annotations

from types import ModuleType

import pytest

import coterie
from coterie import access, crdt, errors, types


@pytest.mark.parametrize("module", [access, crdt, errors, types], ids=lambda module: module.__name__)
def test_a_name_of_another_module_is_answered_with_its_import(module: ModuleType) -> None:
    names = [name for name in module.__all__ if module is not errors or name[0].isupper()]
    for name in set(names) - {"CoterieError"}:
        with pytest.raises(ImportError, match=f"write `from {module.__name__} import {name}`"):
            exec(f"from coterie import {name}")


@pytest.mark.parametrize(
    ("old", "new"),
    [("Counter", "from coterie.crdt import PNCounter"), ("JobPolicy", "from coterie import SchedulePolicy")],
)
def test_an_old_name_is_answered_with_an_import_that_works(old: str, new: str) -> None:
    with pytest.raises(ImportError, match=new):
        exec(f"from coterie import {old}")
    exec(new)


def test_any_other_name_is_simply_missing() -> None:
    assert not hasattr(coterie, "Ap")
