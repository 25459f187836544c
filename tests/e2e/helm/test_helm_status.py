"""The chart names its release and its jobs to the nodes, so that `status` can report them."""

from __future__ import annotations

import pytest
from raftstorage.proto.settings.upkeep import parse_separate_jobs

from tests.e2e.charts import one, parse, template

DAY = 86_400


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([], {}),
        (["backup.to=s3://ours"], {"backup": 0}),
        (["backup.to=s3://ours", "backup.follow=true"], {"backup": 0}),
        (["blobStore.url=s3://ours/blobs"], {"offload": 0}),
        (["follow.site=primary:7441"], {"follow": 0}),
        (["pack.days=30"], {"pack": 32 * DAY}),
        (["pack.days=30", "pack.schedule=0 3 * * SUN"], {"pack": 38 * DAY}),
    ],
)
def test_the_nodes_know_the_jobs_of_the_release(helm: str, values: list[str], expected: dict[str, int]) -> None:
    (node,) = one(parse(template(helm, values)), "StatefulSet")["spec"]["template"]["spec"]["containers"]
    variables = {each["name"]: each.get("value") for each in node["env"]}
    assert variables["RAFTSTORAGE_NODE_HELM_RELEASE"] == "db/demo"
    jobs = variables.get("RAFTSTORAGE_NODE_SEPARATE_JOB", "")
    assert parse_separate_jobs(filter(None, jobs.split(","))) == expected
