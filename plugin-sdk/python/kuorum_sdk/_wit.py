"""Connects the SDK's types to the bindings that componentize-py generates during a build.

Each record of policy.wit is a dataclass with the same name and the same fields, in the same order.
Values are checked on their way to the host, because componentize-py traps on a wrong one without naming it.
"""

import importlib
import sys
from collections.abc import Callable
from dataclasses import is_dataclass
from enum import Enum
from functools import cache
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

U32 = Annotated[int, range(1 << 32)]
U64 = Annotated[int, range(1 << 64)]
S64 = Annotated[int, range(-(1 << 63), 1 << 63)]

IS_COMPONENT = sys.platform == "wasi"
UNIONS = (Union, UnionType)

# Takes a value, and its name for the error message.
Check = Callable[[Any, str], None]


def bind(interface: str, module: str) -> Any:
    """Imports the bindings of `interface`, and replaces their records and enums with those of `module`.

    componentize-py looks these classes up after it has imported the app. It then constructs the SDK's own types,
    so no input has to be copied.
    """
    bindings = importlib.import_module(f"wit_world.{interface}")
    for name, own in vars(sys.modules[module]).items():
        if hasattr(bindings, name) and isinstance(own, type) and (is_dataclass(own) or issubclass(own, Enum)):
            setattr(bindings, name, own)
    return bindings


@cache
def hints_of(annotated: Any) -> dict[str, Any]:
    return get_type_hints(annotated, include_extras=True)


def check_for(hint: Any) -> Check:
    """Compiles a type hint, so that a call spends no fuel on reflection."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin in UNIONS:
        return _check_cases(arguments)
    if origin is list:
        return _check_items(check_for(arguments[0]))
    return _check_cases((hint,))


def _check_items(check_item: Check) -> Check:
    def check(value: Any, name: str) -> None:
        if not isinstance(value, list):
            raise TypeError(f"{name} must be list, not {type(value).__name__}")
        name = f"an item of {name}"
        for item in value:
            check_item(item, name)

    return check


def _check_cases(hints: tuple[Any, ...]) -> Check:
    cases = [_case(hint) for hint in hints]
    expected = " or ".join(cls.__name__ for cls, _, _ in cases)

    def check(value: Any, name: str) -> None:
        for cls, bounds, fields in cases:
            if not isinstance(value, cls):
                continue
            if bounds is not None and not bounds.start <= value < bounds.stop:
                raise ValueError(f"{name} must be from {bounds.start} to {bounds[-1]}, not {value}")
            if cls is str:
                # This raises for a lone surrogate, which `json.loads` can return.
                value.encode()
            for field, path, check_field in fields:
                check_field(getattr(value, field), path)
            return
        raise TypeError(f"{name} must be {expected}, not {type(value).__name__}")

    return check


def _case(hint: Any) -> tuple[Any, range | None, list[tuple[str, str, Check]]]:
    if get_origin(hint) is Annotated:
        return int, get_args(hint)[1], []
    cls = get_origin(hint) or hint
    fields = hints_of(hint) if hasattr(hint, "__dataclass_fields__") else {}
    return cls, None, [(name, f"{cls.__name__}.{name}", check_for(field)) for name, field in fields.items()]
