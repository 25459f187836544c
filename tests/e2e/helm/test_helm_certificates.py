"""`raftstorage certs kubernetes` derives the same host names as the chart."""

from __future__ import annotations

import pytest
from raftstorage.ops.certificates.kubernetes import list_node_hosts

from tests.support.helm.charts import parse, template


@pytest.mark.parametrize(
    ("release", "fullname"), [("objects", ""), ("my-raftstorage", ""), ("a" * 39, ""), ("objects", "other")]
)
def test_the_certificate_lists_every_service_and_pod(helm: str, release: str, fullname: str) -> None:
    values = ["readReplicas.count=1", "clusterDomain=example.org", f"fullnameOverride={fullname}"]
    manifests = parse(template(helm, values, release))
    pod_services = {each["spec"]["serviceName"] for (kind, _), each in manifests.items() if kind == "StatefulSet"}
    services = {name for kind, name in manifests if kind == "Service"} - pod_services
    assert (len(services), len(pod_services)) == (3, 2)
    needed = services | {
        f"{name}.db.svc.example.org" for name in services | {f"*.{each}" for each in pod_services}
    }
    assert needed <= set(list_node_hosts(release, "db", "example.org", fullname))
