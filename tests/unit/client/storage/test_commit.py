"""Commits that involve several connections or resources."""

from unittest import mock

import pytest
import transaction
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import MemoryStorage
from raftstorage.client import open as open_database
from ZODB.POSException import ConflictError, StorageTransactionError

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("in_memory", [False, True])
def test_two_connections_in_one_transaction_fail_and_release_the_lock(request, in_memory):
    storage = MemoryStorage() if in_memory else request.getfixturevalue("embedded")
    db = ZODB.DB(storage)
    with db.transaction() as connection:
        connection.root().update(a=PersistentMapping(), b=PersistentMapping())
    manager = transaction.TransactionManager()
    first, second = db.open(manager), db.open(manager)
    first.root()["a"]["x"] = second.root()["b"]["x"] = 1
    with pytest.raises(StorageTransactionError, match="only one connection"):
        manager.commit()
    manager.abort()
    first.root()["a"]["y"] = 2
    manager.commit()
    assert second.root() == {"a": {"y": 2}, "b": {}}


@pytest.mark.parametrize(("commit_first", "mails"), [(True, 0), (False, 1)])
@pytest.mark.parametrize("make_database", [ZODB.DB, open_database])
def test_commit_first_sends_no_mail_if_the_finish_conflicts(
    db_address, open_storage, make_database, commit_first, mails
):
    storage = open_storage(db_address, commit_first=commit_first)
    db = make_database(storage)
    mail = mock.Mock(sortKey=lambda: str(id(mail)))  # the key of zope.sendmail
    with (
        mock.patch.object(storage.cluster.commits, "commit", side_effect=ConflictError),
        pytest.raises(ConflictError if commit_first else StorageTransactionError),
        db.transaction() as connection,
    ):
        connection.root()["orders"] = 1
        connection.transaction_manager.get().join(mail)
    assert mail.tpc_finish.call_count == mails


@pytest.mark.parametrize("make_database", [ZODB.DB, open_database])
def test_same_location_is_detected_despite_commit_first(db_address, open_storage, make_database):
    databases = {}
    make_database(open_storage(db_address), databases=databases, database_name="a")
    with pytest.raises(ValueError, match="same location"):
        make_database(open_storage(db_address, commit_first=False), databases=databases, database_name="b")
