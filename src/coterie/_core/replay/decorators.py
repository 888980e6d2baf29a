"""Calls a task or a workflow through the decorators between `@app.task` and its `def`.

Arguments are stored by name, so nobody knows how the caller has passed them. A wrapper gets them by name
too, unless its own signature asks for some by position.
"""

import inspect
import re
from collections.abc import Callable, Iterator
from inspect import Parameter, Signature
from types import FunctionType
from typing import Any

from ..codec.annotations import signature_of
from ..concurrency.synchronous.plain import FunctionWrapper
from ..effects import SelfRecording
from ..errors import InvalidConfiguration

_SECOND_LOOP = re.compile(r"from a running event loop|loop is already running|while another loop is running")
"""What asyncio and uvloop say if code starts a loop on a thread that has one."""


class Decorated:
    """A function, and the way in which its decorators, if it has any, take its arguments.

    `what` names it in messages, as in "the task send".
    """

    def __init__(self, what: str, function: Callable[..., Any]) -> None:
        self._what = what
        self._function = function
        self._wrappers = list(_signatures_of_wrappers(function))
        self.is_wrapped: bool = bool(self._wrappers)
        self.signature: Signature = self._without_supplied(signature_of(function))
        """The parameters that a caller fills."""
        self._by_position = self._choose_positional()

    def _without_supplied(self, signature: Signature) -> Signature:
        """Leave out the parameters that a wrapper with a fixed signature does not take, and so supplies."""
        for wrapper in self._wrappers:
            taken = wrapper.parameters
            if not _is_variadic(wrapper) and taken.keys() < signature.parameters.keys():
                kept = (each for each in signature.parameters.values() if each.name in taken)
                return signature.replace(parameters=[_with_default(each, taken[each.name]) for each in kept])
        return signature

    def _choose_positional(self) -> list[str]:
        """Return the names of the parameters whose arguments are passed by position."""
        parameters = self.signature.parameters.values()
        if not self._wrappers:
            return []
        positional = [each for each in parameters if each.kind is Parameter.POSITIONAL_OR_KEYWORD]
        required = sum(each.default is Parameter.empty for each in positional)
        names = list(self.signature.parameters)
        # A wrapper may change the arguments on their way, so in the end only the outermost must take them.
        for wrappers in (self._wrappers, self._wrappers[:1]):
            for count in (0, required, len(positional)):
                if all(_takes(wrapper, names, count) for wrapper in wrappers):
                    return names[:count]
        raise InvalidConfiguration(
            f"a decorator of {self._what} takes ({', '.join(self._wrappers[0].parameters)}), "
            f"but the function takes ({', '.join(names)})",
            hint="let the wrapper take (*args, **kwargs), or parameters with the function's names",
        )

    def call(self, /, **arguments: object) -> Any:
        """Call the function with `arguments`, which may lack those that have a default."""
        positional = []
        for name in self._by_position:
            if name not in arguments:
                break
            positional.append(arguments.pop(name))
        return self._function(*positional, **arguments)

    async def call_on_the_loop(self, /, **arguments: object) -> Any:
        """Like `call`, for an `async def`. Its wrapper may be plain, but must not run the loop itself."""
        try:
            working = self.call(**arguments)
        except RuntimeError as error:
            if not _SECOND_LOOP.search(str(error)):
                raise
            raise InvalidConfiguration(
                f"a decorator of {self._what} starts an event loop, but an `async def` already runs on one",
                hint="remove the decorator that calls asyncio.run or run_until_complete",
            ) from error
        return await working if inspect.isawaitable(working) else working


def _signatures_of_wrappers(function: Any) -> Iterator[Signature]:
    """Yield the own signature of each wrapper, from the outside. A transaction checks its function itself."""
    while hasattr(function, "__wrapped__") and not isinstance(function, (FunctionWrapper, SelfRecording)):
        try:
            yield _own_signature(function)
        except ValueError:  # A wrapper that is written in C may have none.
            yield signature_of(_any_arguments)
        if inspect.ismethod(function):  # The inner wrappers also get the instance.
            return
        function = function.__wrapped__


def _own_signature(wrapper: Any) -> Signature:
    """Return the signature of a wrapper, even if `functools.wraps` has copied another onto it."""
    copied = getattr(wrapper.__wrapped__, "__signature__", None)
    if inspect.isfunction(wrapper) and copied is not None and vars(wrapper).get("__signature__") is copied:
        defaults, closure = wrapper.__defaults__, wrapper.__closure__
        wrapper = FunctionType(wrapper.__code__, {}, None, defaults, closure, wrapper.__kwdefaults__)
    return signature_of(wrapper, follow_wrapped=False)


def _any_arguments(*args: object, **kwargs: object) -> None: ...


def _is_variadic(signature: Signature) -> bool:
    kinds = {each.kind for each in signature.parameters.values()}
    return not kinds.isdisjoint({Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD})


def _with_default(parameter: Parameter, of_wrapper: Parameter) -> Parameter:
    """Return a parameter as its wrapper takes it, but with the function's annotation."""
    if of_wrapper.default is Parameter.empty:
        return parameter
    return parameter.replace(default=of_wrapper.default, kind=max(parameter.kind, of_wrapper.kind))


def _takes(wrapper: Signature, names: list[str], count: int) -> bool:
    """Return whether a wrapper takes `count` of the arguments by position, and the others by name."""
    leading = [each.name for each in wrapper.parameters.values() if each.kind is each.POSITIONAL_OR_KEYWORD]
    # With `(first, *args, **kwargs)`, it will pass `first` on by position, whatever the function calls that.
    is_shifted = any(name in names and name not in names[at : at + 1] for at, name in enumerate(leading))
    if is_shifted and _is_variadic(wrapper) and count < len(leading):
        return False
    try:
        wrapper.bind(*range(count), **dict.fromkeys(names[count:]))
    except TypeError:
        return False
    return True
