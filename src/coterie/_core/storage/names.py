"""Escapes names that user code chooses at run time, so that they can be used as parts of keys."""


def quoted(name: str) -> str:
    """Percent-encode the slashes in `name`, so that one name cannot be a parent path of another."""
    return name.replace("%", "%25").replace("/", "%2F")


def unquoted(text: str) -> str:
    """Undo `quoted`."""
    return text.replace("%2F", "/").replace("%25", "%")
