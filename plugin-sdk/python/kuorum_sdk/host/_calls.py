"""Routes a host call to the generated bindings in a component, and to `testing.host` elsewhere."""

from collections.abc import Callable, Mapping
from functools import wraps
from importlib import import_module
from typing import Any, ParamSpec, TypeVar

from .._plugin import Failure
from .._wit import IS_COMPONENT, bind, check_for, hints_of

A = ParamSpec("A")
R = TypeVar("R")

# The message and the retry delay for each case of an interface's error enum.
Errors = Mapping[str, tuple[str, int | None]]

# An empty tuple catches nothing. The fakes raise HostError themselves.
_Err: Any = import_module("componentize_py_types").Err if IS_COMPONENT else ()

imported: set[str] = set()


class HostError(Failure):
    """A host call has failed. `code` is the error's name in policy.wit, such as "denied" or "not-found".

    It is "invalid" for a wrong time zone, window or backup rule.
    """

    def __init__(self, code: str, errors: Errors) -> None:
        message, retry_in_ms = errors[code]
        super().__init__(message, retry_in_ms=retry_in_ms)
        self.code = code

    @classmethod
    def invalid(cls, message: str) -> "HostError":
        return cls("invalid", {"invalid": (message, None)})


def connect(module: str) -> Any:
    """Returns the raw functions of the interface that `module` is named after, and notes it for the build."""
    interface = module.rpartition(".")[2]
    imported.add(interface)
    return bind(f"imports.{interface}", module) if IS_COMPONENT else _Fake(interface)


def host_call(errors: Errors | None = None) -> Callable[[Callable[A, R]], Callable[A, R]]:
    """Checks a function's arguments against its type hints, and raises the host's errors as HostError."""

    def decorate(function: Callable[A, R]) -> Callable[A, R]:
        names = function.__code__.co_varnames[: function.__code__.co_argcount]
        checks = {name: check_for(hint) for name, hint in hints_of(function).items() if name != "return"}

        @wraps(function)
        def call(*arguments: A.args, **keywords: A.kwargs) -> R:
            for name, value in (*zip(names, arguments), *keywords.items()):
                if name in checks:
                    checks[name](value, name)
            try:
                return function(*arguments, **keywords)
            except _Err as error:
                if isinstance(error.value, str):
                    raise HostError.invalid(error.value) from None
                raise HostError(error.value.name.lower().replace("_", "-"), errors or {}) from None

        return call

    return decorate


def pairs(fields: Mapping[str, object] | None) -> list[tuple[str, str]]:
    return [(str(name), str(value)) for name, value in (fields or {}).items()]


class _Fake:
    def __init__(self, interface: str) -> None:
        self._interface = interface

    def __getattr__(self, function: str) -> Any:
        return getattr(import_module("kuorum_sdk.testing").host, f"_{self._interface}_{function}")
