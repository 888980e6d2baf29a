"""Leaves the constructors that users never call out of the API reference."""

import griffe

__all__ = ["HideInternalConstructors"]


class HideInternalConstructors(griffe.Extension):
    """Removes a constructor whose docstring says that it is internal."""

    def on_class(self, *, cls: griffe.Class, **_: object) -> None:
        constructor = cls.members.get("__init__")
        docstring = None if constructor is None else constructor.docstring
        if docstring is not None and docstring.value.startswith("Only Coterie"):
            cls.del_member("__init__")
