"""Kuorum's plugin SDK. Each plugin kind has a module, and the host calls are in `host`."""

from ._plugin import Ctx, Failure, FieldError, Plugin, export
from ._wit import S64, U32, U64

__all__ = ["S64", "U32", "U64", "Ctx", "Failure", "FieldError", "Plugin", "export"]
