"""`override`, which `typing` has only from Python 3.12. mypy reports a marked method that overrides nothing."""

from typing import TYPE_CHECKING

__all__ = ["override"]

if TYPE_CHECKING:
    from typing_extensions import override
else:

    def override(method):
        method.__override__ = True
        return method
