"""Builds and edits the site, inside Plone. /Plone/news/reports will be deleted, and /Plone/other refers to it."""

from __future__ import annotations

import io
import random
from typing import Any

import transaction
from AccessControl.SecurityManagement import newSecurityManager
from DateTime import DateTime
from PIL import Image
from plone import api
from plone.app.contentrules.api import assign_rule
from plone.app.contentrules.rule import Rule
from plone.app.discussion.interfaces import IConversation
from plone.app.multilingual.browser.setup import SetupMultilingualSite
from plone.app.portlets.portlets import news
from plone.app.redirector.interfaces import IRedirectionStorage
from plone.app.textfield.value import RichTextValue
from plone.browserlayer.layer import mark_layer
from plone.contentrules.engine.interfaces import IRuleStorage
from plone.namedfile.file import NamedBlobFile, NamedBlobImage
from plone.portlets.interfaces import IPortletAssignmentMapping, IPortletManager
from Products.CMFPlone.factory import addPloneSite
from zope.component import createObject, getMultiAdapter, getUtility
from zope.component.hooks import setSite
from zope.lifecycleevent import modified
from zope.lifecycleevent.interfaces import IObjectAddedEvent
from zope.traversing.interfaces import BeforeTraverseEvent

PROFILES = ("plone.app.contenttypes", "plonetheme.barceloneta", "plone.app.discussion", "plone.volto")
LARGE_FILE_BYTES = 9 << 20


def log_in(app: Any, name: str = "Plone") -> Any:
    """Act as the administrator, and return the site."""
    setSite(app[name])
    newSecurityManager(None, app.acl_users.getUser("admin").__of__(app.acl_users))
    return app[name]


def create_site(app: Any) -> Any:
    """Create a Volto site whose pages also have Classic UI's text, to cover both kinds of link."""
    app.acl_users.userFolderAddUser("admin", "admin", ["Manager"], [])
    addPloneSite(app, "Plone", extension_ids=tuple(f"{name}:default" for name in PROFILES))
    site = log_in(app)
    types = site.portal_types
    types.Folder.global_allow = types.Collection.global_allow = True
    behaviors = (*types.Document.behaviors, "plone.richtext", "volto.preview_image_link", "plone.allowdiscussion")
    types.Document._updateProperty("behaviors", tuple(dict.fromkeys(behaviors)))
    api.portal.set_registry_record("plone.app.discussion.interfaces.IDiscussionSettings.globally_enabled", True)
    for name in ("ann", "bob"):
        api.user.create(f"{name}@example.org", name, "a long password", roles=("Member", "Contributor"))
    transaction.commit()
    return site


def create_multilingual_site(app: Any) -> Any:
    """Create a second site, with the language folders `en` and `de`."""
    log_in(app)
    setSite(None)
    profiles = ("plone.app.contenttypes:default", "plone.app.multilingual:default")
    setSite(site := addPloneSite(app, "multilingual", extension_ids=profiles))
    api.portal.get_tool("portal_languages").addSupportedLanguage("de")
    mark_layer(site, BeforeTraverseEvent(site, app.REQUEST))  # so that new content gets its folder's language
    SetupMultilingualSite().setupSite(site)
    transaction.commit()
    return site


def create_classic_site(app: Any) -> None:
    """Create a Classic UI site with comments, working copies and workflow policies."""
    log_in(app)
    setSite(None)
    profiles = [f"plone.app.{name}:default" for name in ("contenttypes", "discussion", "iterate")]
    setSite(addPloneSite(app, "classic", extension_ids=(*profiles, "Products.CMFPlacefulWorkflow:base")))
    for name in ("ann", "bob"):
        api.user.create(f"{name}@example.org", name, "a long password")
    transaction.commit()


def add(parent: Any, kind: str, name: str, **fields: object) -> Any:
    return api.content.create(parent, kind, name, title=f"{name} zebra", **fields)


def make_image(color: str) -> NamedBlobImage:
    data = io.BytesIO()
    Image.new("RGB", (600, 400), color).save(data, "PNG")
    return NamedBlobImage(data.getvalue(), filename=f"{color}.png")


def make_text(*targets: Any) -> RichTextValue:
    links = "".join(f'<a href="../resolveuid/{each.UID()}">link</a>' for each in targets)
    return RichTextValue(f"<p>{links}</p>", "text/html", "text/x-html-safe")


def make_blocks(page: Any, image: Any) -> dict[str, object]:
    """Return the fields of a Volto page with a text, a teaser for `page`, and `image`."""
    blocks = {
        "text": {
            "@type": "slate",
            "plaintext": "okapi",
            "value": [{"type": "p", "children": [{"text": "okapi"}]}],
        },
        "teaser": {"@type": "teaser", "overwrite": True, "href": [{"@id": f"../resolveuid/{page.UID()}"}]},
        "image": {"@type": "image", "url": f"../resolveuid/{image.UID()}"},
    }
    return {"blocks": blocks, "blocks_layout": {"items": list(blocks)}}


def build_folder(site: Any) -> None:
    """Create the folder, with each kind of data that Plone keeps in an item or about it."""
    parent = add(site, "Folder", "news")
    add(parent, "Document", "first")
    add(parent, "Folder", "old-name")
    add(parent, "Document", "last")
    transaction.commit()
    api.content.rename(parent["old-name"], "reports")  # leaves a redirect
    folder = parent["reports"]
    parent.moveObjectToPosition("reports", 1)
    with api.env.adopt_user("ann"):
        intro, inner = add(folder, "Document", "intro"), add(folder, "Folder", "inner")
    deep, picture = add(inner, "Document", "deep"), add(folder, "Image", "picture", image=make_image("red"))
    add(inner, "Document", "secret").manage_permission("Delete objects", ["Manager"], acquire=False)
    add(inner, "File", "large", file=NamedBlobFile(random.Random(1).randbytes(LARGE_FILE_BYTES), filename="large"))
    add(add(folder, "Document", "volto", **make_blocks(deep, picture)), "Document", "subpage")
    add(folder, "Collection", "collection")
    add(folder, "Link", "link", remoteUrl="/Plone/other")
    story = add(folder, "News Item", "story", image=make_image("blue"))
    transaction.commit()

    for item in (parent, folder, intro, story, inner, deep):
        api.content.transition(item, "publish")
    intro.setEffectiveDate(DateTime("2026-01-02"))
    folder.setDefaultPage("intro")
    folder.moveObjectsToTop(["story"])
    api.user.grant_roles("bob", obj=inner, roles=["Editor"])
    inner.__ac_local_roles_block__ = True
    picture.restrictedTraverse("@@images").scale("image", "thumb")
    getUtility(IRedirectionStorage).add("/Plone/short", "/Plone/news/reports/inner/deep", manual=True)
    column = getUtility(IPortletManager, "plone.rightcolumn")
    getMultiAdapter((folder, column), IPortletAssignmentMapping)["news"] = news.Assignment()
    getUtility(IRuleStorage)["rule"] = rule = Rule()
    rule.event = IObjectAddedEvent
    assign_rule(folder, "rule", bubbles=True)
    intro.allow_discussion, last = True, None
    for number in range(2):
        comment = createObject("plone.Comment")
        comment.text, comment.in_reply_to = f"comment zebra {number}", last
        last = IConversation(intro).addComment(comment)
    for color in ("green", "black"):  # each edit saves a version
        intro.title, story.image = f"{color} zebra", make_image(color)
        modified(intro)
        modified(story)
        transaction.commit()


def build_links(site: Any) -> None:
    """Create pages outside the folder, with links and relations in both directions."""
    folder, other = site["news"]["reports"], add(site, "Folder", "other")
    intro, deep, picture, story = folder["intro"], folder["inner"]["deep"], folder["picture"], folder["story"]
    target, doomed = add(other, "Document", "target"), add(other, "Document", "doomed")
    intro.text = make_text(target, deep)
    modified(intro)
    for name in ("classic", "classic-edited"):
        add(other, "Document", name, text=make_text(intro, picture))
    for name in ("volto", "volto-edited"):
        add(other, "Document", name, **make_blocks(deep, picture))
    for name in ("related", "related-edited", "related-cleared"):
        api.relation.create(add(other, "Document", name), deep, "relatedItems")
    api.relation.create(add(other, "Document", "preview"), picture, "preview_image_link")
    for source, destination in ((intro, target), (intro, deep), (deep, intro), (story, doomed)):
        api.relation.create(source, destination, "relatedItems")
    api.relation.create(target, story, "custom")
    api.relation.create(story, target, "custom")
    transaction.commit()


def edit_other_pages(site: Any) -> None:
    """Make the edits that a recovery must keep."""
    other = site["other"]
    for name in ("classic-edited", "volto-edited", "related-edited"):
        other[name].title += " edited"
        modified(other[name])
    other["related-cleared"].relatedItems = []
    modified(other["related-cleared"])
    if "doomed" in other:
        other.manage_delObjects(["doomed"])
    add(site["news"], "Document", f"added-{other['related-edited'].title.count('edited')}")
