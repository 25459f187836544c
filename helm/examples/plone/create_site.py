"""Creates the user `admin` and the site /Plone, unless the site exists. Run it with `zconsole run`."""

import os

import transaction
from Products.CMFPlone.factory import addPloneSite

PROFILES = ("plone.app.contenttypes", "plone.app.layout", "plonetheme.barceloneta", "plone.restapi")

root = globals()["app"]  # set by zconsole
if "Plone" not in root:
    root.acl_users.userFolderAddUser("admin", os.environ["ADMIN_PASSWORD"], ["Manager"], [])
    addPloneSite(root, "Plone", extension_ids=tuple(f"{name}:default" for name in PROFILES))
    transaction.commit()
