"""The steps that run inside Plone: `zconsole run zope.conf steps.py STEP...`, in the campaign's directory."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

import transaction
from Acquisition import aq_base
from plone import api
from plone.app.multilingual.interfaces import ITranslationManager
from plone.app.redirector.interfaces import IRedirectionStorage
from plone.app.textfield.value import RichTextValue
from ZODB.blob import Blob
from ZODB.Connection import Connection
from ZODB.POSException import POSKeyError
from zope.component import getUtility
from zope.lifecycleevent import modified

from tests.campaigns.plone.recovery import classic, content, intact, model, ordinary
from tests.campaigns.plone.recovery.facts import Facts, collect_facts, walk
from tests.campaigns.plone.recovery.script import read_advice, remove, run_undelete

FOLDER = "/Plone/news/reports"
EXPECTED = Path("expected.json")


def read_facts(site: Any) -> tuple[Facts, Facts]:
    return collect_facts(site, [site["news"], site["other"]])


def create(app: Any) -> None:
    content.create_site(app)


def build(app: Any) -> None:
    site = content.log_in(app)
    content.build_folder(site)
    content.build_links(site)
    for item in (*walk(site["news"]), *walk(site["other"])):
        site.portal_catalog.reindexObject(item)  # some of the edits bypassed the catalog
    transaction.commit()


def delete(app: Any) -> None:
    """Delete the folder, edit other pages, and save the facts that a recovery must lead to.

    The folder must be as it was, and the other pages as they are now. The links between them must be as if the
    same edits had been made without the deletion.
    """
    site = content.log_in(app)
    earlier, _ = read_facts(site)
    content.edit_other_pages(site)
    _, links = read_facts(site)
    transaction.abort()
    site["news"].manage_delObjects(["reports"])
    transaction.get().note("delete the folder")
    transaction.commit()
    content.edit_other_pages(site)
    transaction.commit()
    later, broken_links = read_facts(site)
    transaction.abort()
    assert links["/Plone/other/volto outgoing"] != broken_links["/Plone/other/volto outgoing"]
    EXPECTED.write_text(
        json.dumps({key: earlier[key] for key in earlier if key.startswith(FOLDER)} | later | links)
    )


def compare(app: Any) -> None:
    own, links = read_facts(content.log_in(app))
    transaction.abort()
    expected, found = json.loads(EXPECTED.read_text()), own | links
    wrong = [key for key in sorted({*expected, *found}) if expected.get(key) != found.get(key)]
    assert not wrong, "".join(
        f"\n{key}\n  expected {expected.get(key)}\n  found    {found.get(key)}" for key in wrong
    )
    print(f"all {len(found)} facts are as expected")


def change(app: Any) -> None:
    """Commit an edit and an upload, which the next copy of production must discard."""
    picture = content.log_in(app)["news"]["reports"]["picture"]
    picture.title, picture.image = "changed in the copy", content.make_image("white")
    modified(picture)
    transaction.commit()


def mock_lost_blobs() -> contextlib.AbstractContextManager[object]:
    """Make historical blobs fail to load, as they do if their files are lost."""
    load_state = Connection.setstate

    def load_unless_blob(connection: Connection, target: Any) -> None:
        if isinstance(target, Blob) and connection.before is not None:
            raise POSKeyError(target._p_oid)
        load_state(connection, target)

    return mock.patch.object(Connection, "setstate", load_unless_blob)


def check_cases(app: Any) -> None:
    """Check the script's options and refusals, in a folder of their own."""
    site = content.log_in(app)

    def expect(arguments: str, text: str) -> None:
        transaction.commit()
        last = app._p_jar.db().lastTransaction()
        output = run_undelete(app, arguments)
        assert text in output, f"{arguments}: {output}"
        assert (app._p_jar.db().lastTransaction() != last) == ("Committed." in output), arguments

    cases = content.add(site, "Folder", "cases")
    for path in ("/news", "/Plone", "/acl_users/users"):
        expect(f"{path} --commit", "is not below a Plone site")
    for path in ("/Plone/never", "/Plone/other", "/Plone/portal_catalog"):
        expect(f"{path} --commit", "the history has no deleted item")
    expect("/Plone/never --backup missing --commit", "Nothing was changed")

    content.add(cases, "Image", "page", image=content.make_image("red"))
    transaction.commit()
    first_existed = datetime.now(UTC).isoformat()
    remove(cases["page"])
    with mock.patch("importlib.metadata.version", return_value="6.10.0"):
        expect("/Plone/cases/page --commit", "was not tested with Plone 6.10.0")
        expect("/Plone/cases/page --allow-untested", "add --commit")
    with mock_lost_blobs():
        expect("/Plone/cases/page", "a file of page, which is now empty")

    content.add(cases, "Document", "page")
    expect("/Plone/cases/page --commit", "/Plone/cases/page is in use")
    for folder in ("/Plone/missing", "/acl_users", "/Plone/portal_catalog"):
        expect(f"/Plone/cases/page --to {folder}/page --commit", "is not a folder of the site")
    remove(cases["page"])
    expect("/Plone/cases/page --to /Plone/cases/second --commit", "Committed.")
    expect(f"/Plone/cases/page --at {first_existed} --to /Plone/first --commit", "Committed.")
    assert (site["first"].portal_type, cases["second"].portal_type) == ("Image", "Document")
    expect("/Plone/cases/page --commit", "it is now at /Plone/cases/second")

    remove(content.add(content.add(cases, "Folder", "parent"), "Document", "child"))
    remove(cases["parent"])
    expect("/Plone/cases/parent/child --commit", "its parent /Plone/cases/parent is deleted too")
    expect("/Plone/cases/parent --commit", "Committed.")
    api.content.rename(cases["parent"], "renamed")
    expect("/Plone/cases/parent/child --commit", "/Plone/cases/renamed/child\n")

    remove(site["first"])
    expect("/Plone/first --commit", "Committed.")
    content.add(cases, "Document", "holder").outside = aq_base(site["first"])
    remove(cases["holder"])
    expect("/Plone/cases/holder --commit", "which would be duplicated")
    remove(cases)
    transaction.commit()
    print("all options and refusals work")


def check_undone(app: Any) -> None:
    """An undo lets Plone give a version history's id to a second page. Each page must keep its own versions."""
    site, db = content.log_in(app), app._p_jar.db()
    folder = content.add(site, "Folder", "undone")
    transaction.commit()
    for name in ("reused", "unused"):
        content.add(folder, "Document", name)
    transaction.commit()
    db.undo(db.undoLog(0, 1)[0]["id"])
    transaction.commit()
    content.add(folder, "Document", "newer")
    transaction.commit()
    reused, unused = (run_undelete(app, f"/Plone/undone/{name} --commit") for name in ("reused", "unused"))
    content.add(folder, "Document", "newest")
    modified(folder["reused"])
    for page in folder.objectValues():
        titles = {each.object.title for each in site.portal_repository.getHistory(page)}
        assert titles == {page.title}, f"{page.getId()} has the versions of {titles}"
    assert reused.endswith("whose id now belongs to /Plone/undone/newer\nCommitted.\n"), reused
    assert unused.endswith("Committed.\n") and "Not recovered" not in unused, unused
    transaction.commit()
    api.content.delete(folder, check_linkintegrity=False)
    transaction.commit()
    print("pages keep their own versions after an undo")


def check_unversioned(app: Any) -> None:
    """A site that has never saved a version creates its repository at the first read, also in the history."""
    site = content.log_in(app)
    remove(content.add(site, "Folder", "unversioned"))
    assert site.portal_historiesstorage.zvc_repo is None
    assert run_undelete(app, "/Plone/unversioned --commit").endswith("Committed.\n")
    remove(site["unversioned"])


def check_later_redirect(app: Any) -> None:
    """A page that has taken a former path of the deleted page must keep its own redirects."""
    folder = content.add(content.log_in(app), "Folder", "redirected")
    for name in ("current", "draft"):
        content.add(folder, "Document", name)
    transaction.commit()
    api.content.rename(folder["current"], "archived")
    remove(folder["archived"])
    api.content.rename(folder["draft"], "current")
    transaction.commit()
    output = run_undelete(app, "/Plone/redirected/archived --commit")
    target = getUtility(IRedirectionStorage).get("/Plone/redirected/draft")
    assert target == "/Plone/redirected/current", target
    assert output.endswith("which is now the path of another item\nCommitted.\n"), output
    remove(folder)


def check_later_view(app: Any) -> None:
    """A recovered page becomes the default page again, unless an editor has since chosen another view."""
    folder = content.add(content.log_in(app), "Folder", "viewed")
    folder.setDefaultPage(content.add(folder, "Document", "page").getId())
    for layout, expected in ((None, "page"), ("album_view", None)):
        remove(folder["page"])
        if layout:
            folder.setLayout(layout)
            transaction.commit()
        output = run_undelete(app, "/Plone/viewed/page --commit")
        assert folder.getDefaultPage() == expected, output
        assert ("now has another view" in output) == bool(layout), output
    remove(folder)


def check_absolute_link(app: Any) -> None:
    """A page that links to the recovered page must keep the relation for its absolute link to another page."""
    folder = content.add(content.log_in(app), "Folder", "linked")
    deleted, kept = (content.add(folder, "Document", name) for name in ("deleted", "kept"))
    with mock.patch.dict(app.REQUEST.other, SERVER_URL="http://site.invalid"):
        html = f'{content.make_text(deleted).raw}<a href="{kept.absolute_url()}">link</a>'
        # Plone searches the text only of a type without Volto's blocks.
        source = content.add(folder, "Collection", "source", text=RichTextValue(html, "text/html"))
        remove(deleted)
    run_undelete(app, "/Plone/linked/deleted --commit")
    targets = sorted(relation.to_object.getId() for relation in api.relation.get(source=source))
    assert targets == ["deleted", "kept"], targets
    remove(folder)


def check_later_translation(app: Any) -> None:
    """A recovered page becomes the translation again, unless an editor has since added another translation."""
    site = content.create_multilingual_site(app)
    translations = ITranslationManager(content.add(site["en"], "Document", "prices"))
    translations.register_translation("de", content.add(site["de"], "Document", "old"))
    for expected in ("old", "new"):
        remove(site["de"]["old"])
        if expected == "new":
            translations.register_translation("de", content.add(site["de"], "Document", "new"))
            transaction.commit()
        output = run_undelete(app, "/multilingual/de/old --commit")
        assert translations.get_translation("de") == site["de"][expected], output
        assert ("which now belong to /multilingual/de/new" in output) == (expected == "new"), output
    assert list(ITranslationManager(site["de"]["old"]).get_translations()) == ["de"]


def check_shared_assets(app: Any) -> None:
    """A recovered language folder shares the assets that editors upload before and after the recovery."""
    site = app.multilingual
    remove(site["de"])
    content.add(site["en"]["assets"], "Image", "before", image=content.make_image("red"))
    transaction.commit()
    output = run_undelete(app, "/multilingual/de --commit")
    assert output.endswith("Committed.\n"), output
    content.add(site["en"]["assets"], "Image", "after", image=content.make_image("red"))
    found = sorted(brain.getObject().getId() for brain in api.content.find(site["de"], portal_type="Image"))
    assert found == ["after", "before"], found
    transaction.commit()


def check_packed(app: Any) -> None:
    """The folder of `check_cases` was deleted before the pack, so the script must advise the backup."""
    output = run_undelete(app, "/Plone/cases --commit")
    assert "use --backup" in output, output


def check_move_in_backup(app: Any) -> None:
    """The backup must follow a rename of `check_later_redirect`, and its advice must name the backup."""
    site = content.log_in(app)
    arguments = "/Plone/redirected/draft --backup s3://backups/site --storage shop"
    output = run_undelete(app, arguments)
    assert "was moved from /Plone/redirected/draft to /Plone/redirected/current" in output, output
    assert run_undelete(app, f"{read_advice(output)} --commit").endswith("Committed.\n"), output
    assert "it is now at /Plone/redirected/current" in run_undelete(app, arguments)
    remove(site["redirected"])


def create_classic(app: Any) -> None:
    content.create_classic_site(app)


def check_classic(app: Any) -> None:
    site = content.log_in(app, "classic")
    for check in (*intact.CHECKS, *classic.CHECKS, ordinary.check_editors_actions):
        check(app, folder := content.add(site, "Folder", check.__name__.replace("_", "-")))
        remove(folder)
        print(f"{check.__name__} passed")


def check_model(app: Any) -> None:
    """Run the model test with the seeds in the variable SEEDS."""
    model.run_seeds(app, content.log_in(app, "classic"), map(int, os.environ["SEEDS"].split()))


if __name__ == "__main__":
    for step in sys.argv[4:]:
        globals()[step](globals()["app"])
