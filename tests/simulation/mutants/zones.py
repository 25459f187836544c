"""Mutants of the leadership transfers for a zone."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

from raftstorage.node.replica.transfer_policy import ZoneSettings


def stays_outside_the_preferred_zone() -> AbstractContextManager[object]:
    return mock.patch.object(ZoneSettings, "is_outside", False)


ZONE_MUTANTS = [stays_outside_the_preferred_zone]
