"""The list of the copies that an erasure does not touch."""

from raftstorage.ops.admin.erase_copies import list_untouched_copies
from raftstorage.proto import admin_pb2 as pb


def test_each_known_copy_is_listed_once_and_a_backup_with_its_retention():
    status = pb.StatusReply(offloading=pb.OffloadStatus(location="s3://bucket/blobs"))
    options = {"backup": "s3://bucket/all", "backup-keep": "7d,4w", "backup-image": "on"}
    status.upkeep.settings.options.update(options)
    for folder in ("", f"/databases/{'a' * 32}"):
        names = [f"s3://bucket/all{folder} 0123abcd", f"/mnt/my copy{folder} 4567abcd", "site west:7441"]
        status.databases.add(subscribers=[pb.SubscriberStatus(name=name) for name in names])
    copies = list_untouched_copies([status, status], [pb.EraseReport(), pb.EraseReport(has_test_restore=True)])
    assert sorted((copy.kind, copy.location) for copy in copies if copy.kind != "test-restore") == [
        ("backup", "/mnt/my copy"),
        ("backup", "s3://bucket/all"),
        ("blob-store", "s3://bucket/blobs"),
        ("image", "s3://bucket/all"),
        ("site", "west:7441"),
    ]
    assert "7d,4w" in copies[0].note
    assert [copy.kind for copy in copies].count("test-restore") == 1
