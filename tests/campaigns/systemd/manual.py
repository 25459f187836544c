"""The pages and files that the campaign and the tests of the production pages follow."""

from __future__ import annotations

from pathlib import Path

ROOT = Path(__file__).parents[3]
ADMIN_SCRIPT = "ops/systemd/admin.sh"
UNIT = "ops/systemd/raftstorage@.service"
PRODUCTION, OPERATIONS = "operations/production.md", "operations/systemd-operations.md"
QUORUM_LOSS, DRILLS = "operations/quorum-loss.md", "operations/drills.md"
PLONE, MOVING = "guide/plone.md", "guide/moving-plone.md"
TRYING_PLONE, OPERATING_PLONE = "guide/trying-plone.md", "guide/operating-plone.md"
SIZING = "operations/sizing.md"
HOSTING = "operations/hosting.md"
