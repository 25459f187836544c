"""Serializes the compilation of page templates. The test instances of Zope load this module.

CPython before 3.11.8 shares the AST recursion depth between threads, so concurrent compilations can fail with "AST
constructor recursion depth mismatch": https://github.com/python/cpython/issues/106905
"""

from __future__ import annotations

import threading
from typing import Any

from chameleon.template import BaseTemplate

#: Configuration for an instance's `etc/package-includes`, which Zope reads at startup.
ZCML = f"""
<configure xmlns="http://namespaces.zope.org/zope">
  <utility name="one-at-a-time" provides="zope.interface.Interface" factory="{__name__}.OneAtATime" />
</configure>
"""


class OneAtATime:
    """Installs the lock. Zope instantiates this utility after reading its configuration."""

    def __init__(self) -> None:
        lock = threading.RLock()
        cook = BaseTemplate._cook

        def one_at_a_time(template: BaseTemplate, *args: Any) -> Any:
            with lock:
                return cook(template, *args)

        BaseTemplate._cook = one_at_a_time
