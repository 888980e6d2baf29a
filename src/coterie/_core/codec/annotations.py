"""Reads the signatures and annotations of user code."""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, TypeAliasType, TypeVar, get_args, get_origin, get_type_hints

from ..errors import InvalidConfiguration


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of `function`, even if its annotations refer to undefined names."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def set_annotations(callable_object: object, annotations: dict[str, Any]) -> None:
    """Annotate an object that acts as a function, so that `functools.wraps` passes the annotations on."""

    def annotate(wanted_format: int, /) -> dict[str, Any]:
        if wanted_format != Format.VALUE:
            raise NotImplementedError  # Then `annotationlib` derives that format from the values.
        return annotations

    vars(callable_object).update(__annotations__=annotations, __annotate__=annotate)


def type_of(function: Callable[..., object], name: str) -> Any:
    """Return the annotated type of the parameter `name`, or the return type if `name` is "return".

    Returns `Any` if there is no annotation. Raises `InvalidConfiguration` if the type does not exist at run
    time. The function's other annotations are not evaluated, so they may refer to undefined names.
    """
    function = inspect.unwrap(function, stop=inspect.isroutine)
    if isinstance(function, partial):
        return type_of(function.func, name)
    # A callable object: its own annotations describe its fields, not its parameters.
    if not hasattr(function, "__qualname__"):
        function = type(function).__call__
    annotations = get_annotations(function, format=Format.FORWARDREF)
    if name not in annotations or getattr(function, "__no_type_check__", False):
        return Any
    names = getattr(inspect.unwrap(function), "__globals__", {})
    alone = SimpleNamespace(
        __annotations__={name: annotations[name]}, __type_params__=getattr(function, "__type_params__", ())
    )
    try:
        found = get_type_hints(alone, names, include_extras=True)[name]
    except NameError as error:
        raise InvalidConfiguration(
            f"a type in the signature of {function.__qualname__} cannot be found: {error}",
            hint="define or import it above the function, and not under `if TYPE_CHECKING`",
        ) from error
    return None if found is type(None) else found


@contextmanager
def suppress_undefined() -> Generator[None]:
    """Suppress an `InvalidConfiguration` whose cause is a name that is not defined, or not yet."""
    try:
        yield
    except InvalidConfiguration as error:
        if not isinstance(error.__cause__, NameError):
            raise


def unaliased(tp: Any) -> Any:
    """Resolve an alias that was made by a `type` statement. Return any other `tp` unchanged."""
    alias = get_origin(tp) or tp
    if not isinstance(alias, TypeAliasType):
        return tp
    typevars = dict(zip(alias.__type_params__, get_args(tp), strict=False))
    return unaliased(with_types(alias.__value__, typevars))


def with_types(hint: Any, typevars: Mapping[Any, Any]) -> Any:
    """Return `hint` with its type variables substituted from `typevars`. Unmapped variables remain."""
    if isinstance(hint, TypeVar):
        return typevars.get(hint, hint)
    parameters = getattr(hint, "__parameters__", ())
    if (isinstance(hint, type) and not get_args(hint)) or not parameters:
        return hint
    return hint[tuple(typevars.get(parameter, parameter) for parameter in parameters)]
