"""Reads the operator's JSON into a plugin's dataclass. Unknown, missing and repeated fields are errors."""

import json
from dataclasses import MISSING, fields
from types import NoneType
from typing import Annotated, Any, Literal, NoReturn, get_args, get_origin

from ._plugin import Failure, FieldError, P
from ._wit import UNIONS, hints_of

_JSON_TYPES = {
    bool: "a boolean",
    int: "an integer",
    float: "a number",
    str: "a string",
    list: "a list",
    dict: "an object",
}


class ConfigError(Failure):
    def __init__(self, errors: list[FieldError]) -> None:
        super().__init__("; ".join(f"{error.path}: {error.message}" for error in errors))
        self.errors = errors


def parse(cls: type[P], text: str) -> P:
    """Returns a validated plugin that has not been started. An empty text counts as an empty object."""
    try:
        document = json.loads(text.strip() or "{}", object_pairs_hook=_unique, parse_constant=_refuse_constant)
    except ValueError as error:
        _refuse("", str(error))
    plugin: P = _read(cls, document, "")
    if errors := list(plugin.validate()):
        raise ConfigError(errors)
    return plugin


def _read(hint: Any, value: Any, path: str) -> Any:
    origin, arguments = get_origin(hint), get_args(hint)
    if hint is Any:
        return value
    if _is_optional(hint):
        (present,) = (case for case in arguments if case is not NoneType)
        return None if value is None else _read(present, value, path)
    if origin is Annotated:
        value, bounds = _read(arguments[0], value, path), arguments[1]
        if isinstance(bounds, range) and value not in bounds:
            _refuse(path, f"invalid value: {value}, expected {bounds.start} to {bounds[-1]}")
        return value
    if origin is Literal:
        if not any(type(value) is type(case) and value == case for case in arguments):
            _refuse(path, f"invalid value: {json.dumps(value)}, expected one of {json.dumps(arguments)}")
        return value
    if origin is list:
        return [_read(arguments[0], item, f"{path}[{at}]") for at, item in enumerate(_read(list, value, path))]
    if origin is dict and arguments[0] is str:
        return {key: _read(arguments[1], item, f"{path}.{key}") for key, item in _read(dict, value, path).items()}
    if hasattr(hint, "__dataclass_fields__"):
        return _read_dataclass(hint, _read(dict, value, path), path)
    if hint not in _JSON_TYPES:
        _refuse(path, f"the plugin declares {hint}, which cannot be read from JSON")
    if hint is float and type(value) is int:
        return float(value)
    if type(value) is not hint:
        _refuse(path, f"invalid type: {json.dumps(value):.80}, expected {_JSON_TYPES[hint]}")
    return value


def _read_dataclass(cls: Any, given: dict[str, Any], path: str) -> Any:
    hints = hints_of(cls)
    known = {field.name: field for field in fields(cls) if field.init}
    values = {}
    for name, value in given.items():
        if name not in known:
            expected = " or ".join(f"`{other}`" for other in known) or "no fields"
            _refuse(f"{path}.{name}", f"unknown field `{name}`, expected {expected}")
        values[name] = _read(hints[name], value, f"{path}.{name}")
    for name, field in known.items():
        if name in values or field.default is not MISSING or field.default_factory is not MISSING:
            continue
        if not _is_optional(hints[name]):
            _refuse(path, f"missing field `{name}`")
        values[name] = None
    return cls(**values)


def _is_optional(hint: Any) -> bool:
    return get_origin(hint) in UNIONS and len(get_args(hint)) == 2 and NoneType in get_args(hint)


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = {}
    for name, value in pairs:
        if name in members:
            _refuse("", f"duplicate field `{name}`")
        members[name] = value
    return members


def _refuse_constant(name: str) -> NoReturn:
    _refuse("", f"{name} is not valid JSON")


def _refuse(path: str, message: str) -> NoReturn:
    raise ConfigError([FieldError(path.removeprefix(".") or ".", message)])
