"""The chart names its release and its jobs to the nodes, so that `status` can report them."""

from __future__ import annotations

from typing import Any

import pytest
from raftstorage.proto.settings.upkeep import parse_separate_jobs

from tests.support.helm.charts import one, parse, template

DAY = 86_400
WEEKLY = 8 * DAY
BACKUP = {"backup": 0, "backup-try": WEEKLY}


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([], {}),
        (["verify.schedule=@daily"], {"verify": 2 * DAY}),
        (["verify.schedule="], {"verify": None}),
        (["backup.to=s3://ours"], BACKUP),
        (["backup.to=s3://ours", "backup.trial.schedule="], {"backup": 0}),
        (["backup.to=s3://ours", "backup.follow=true"], BACKUP),
        (["blobStore.url=s3://ours/blobs"], {"offload": 0}),
        (["follow.site=primary:7441"], {"follow": 0}),
        (["pack.days=30"], {"pack": 32 * DAY}),
        (["pack.days=30", "pack.schedule=0 3 * * SUN"], {"pack": 38 * DAY}),
    ],
)
def test_the_nodes_know_the_jobs_of_the_release(helm: str, values: list[str], expected: dict[str, Any]) -> None:
    (node,) = one(parse(template(helm, values)), "StatefulSet")["spec"]["template"]["spec"]["containers"]
    variables = {each["name"]: each.get("value") for each in node["env"]}
    assert variables["RAFTSTORAGE_NODE_HELM_RELEASE"] == "db/demo"
    jobs = variables.get("RAFTSTORAGE_NODE_SEPARATE_JOB", "")
    expected = {job: age for job, age in ({"verify": WEEKLY} | expected).items() if age is not None}
    assert parse_separate_jobs(filter(None, jobs.split(","))) == expected
