"""Creates the user `admin` and the site /Plone, unless the database has a site. Run it with `zconsole run`."""

import os
from typing import Any

import transaction
from Products.CMFPlone.factory import addPloneSite

PROFILES = ("plone.app.contenttypes", "plone.app.layout", "plonetheme.barceloneta", "plone.restapi")


def has_site(folder: Any) -> bool:
    """Return whether a Plone site is in this Zope folder, or in a folder below it."""
    subfolders = folder.objectValues(["Folder", "Folder (Ordered)"])
    return bool(folder.objectIds("Plone Site")) or any(map(has_site, subfolders))


root = globals()["app"]  # set by zconsole
if not has_site(root):
    root.acl_users.userFolderAddUser("admin", os.environ["ADMIN_PASSWORD"], ["Manager"], [])
    addPloneSite(root, "Plone", extension_ids=tuple(f"{name}:default" for name in PROFILES))
    transaction.commit()
