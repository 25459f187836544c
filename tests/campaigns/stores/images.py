"""The model test of base images, with a key that has only the printed policy, and then with a read-only key."""

import json
import os
import random

import pytest

from tests.campaigns.stores.procedures import PAGE, use_printed_policy
from tests.support.ledger import run
from tests.support.manual import read_blocks
from tests.unit.ops.backups.image_history import run_history
from tests.unit.ops.backups.image_model import Site
from tests.unit.ops.backups.simulated_time import SimulatedTime

ROUNDS = 6


def use_read_only_key(server, bucket):
    (printed,) = read_blocks(PAGE, "Permissions", "json")
    policy = json.loads(printed.replace("BUCKET", bucket).replace("PREFIX", "site"))
    policy["Statement"][-1]["Action"] = ["s3:GetObject"]
    key = server.create_limited_key(bucket, json.dumps(policy))
    os.environ.update({f"RAFTSTORAGE_BACKUP_{name}": value for name, value in key.items()})


def check_images(work, server, arguments):
    server.create_bucket("images", versioned=True)
    use_printed_policy(server, "images", "RAFTSTORAGE_BACKUP_")
    with pytest.MonkeyPatch.context() as patch:
        clock = SimulatedTime(patch, "2100-01-01T05:00")
        with Site(work.directory, "s3://images/site") as site:
            uses = run_history(site, clock, random.Random(arguments.seed), ROUNDS)
            work.check(uses > 0, f"all {ROUNDS + 1} restores equal the oracle, and {uses} have used an image")
            site.save_image()
            use_read_only_key(server, "images")
            run("backup", "try", site.location)
            work.check(site.restore("--all")[0]["used"], "a read-only key tests the backup, and uses its image")
            output = run("backup", "try", site.location, "--image", status=1)
            work.check("the backup can be restored" in output and site.has_image, output.splitlines()[-1])
