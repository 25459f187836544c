"""Every pod of the chart refuses to run in another namespace than the one that the nodes' addresses name.

Each container's command runs for real, with mocks of the programs that it would start.
"""

from __future__ import annotations

import json
import shutil
import subprocess

import pytest

from tests.e2e.helm.value_matrix import MATRIX
from tests.support.helm.charts import NAMESPACE_SOURCE, environment, parse, pods_of, template


@pytest.fixture
def run_containers(tmp_path):
    """A function that returns, by container, whether its program has started in a namespace."""
    for program in ("python", "raftstorage", "sh"):
        (tmp_path / program).write_text("#!/bin/sh\necho started\n")
        (tmp_path / program).chmod(0o755)

    def run(text, namespace):
        manifests, found = parse(text), {}
        toolboxes = {
            key: json.loads(each["data"]["pod"]) for key, each in manifests.items() if "-toolbox" in key[1]
        }
        for key, pod in (pods_of(manifests) | toolboxes).items():
            for container in pod["spec"].get("initContainers", []) + pod["spec"]["containers"]:
                variables = environment(manifests, manifests[key], 0) if key[0] == "StatefulSet" else {}
                (name,) = (each["name"] for each in container["env"] if each.get("valueFrom") == NAMESPACE_SOURCE)
                program, *arguments = container["command"] + container.get("args", [])
                done = subprocess.run(
                    [shutil.which(program), *arguments],
                    env=variables | {name: namespace, "PATH": str(tmp_path)},
                    capture_output=True,
                    text=True,
                )
                has_started = found[key[1], container["name"]] = done.stdout == "started\n"
                assert has_started or (done.returncode == 5 and "restore.from" in done.stderr), done
        return found

    return run


@pytest.mark.parametrize("name", MATRIX)
def test_pods_run_only_in_the_namespace_of_their_addresses(helm, run_containers, name):
    text = template(helm, MATRIX[name])
    assert all(run_containers(text, "db").values())
    started = {container for (_, container), has_started in run_containers(text, "db-2").items() if has_started}
    assert started <= ({"node", "toolbox"} if "replicaCount=1" in MATRIX[name] else set())


def test_a_release_whose_addresses_were_rewritten_runs(helm, run_containers):
    text = template(helm, []).replace(".db.svc.", ".shop.svc.")
    assert all(run_containers(text, "shop").values())


@pytest.mark.parametrize(("replicas", "expected"), [(0, {"node", "toolbox"}), (1, set())])
def test_a_single_node_still_serves_if_only_its_objects_were_moved(helm, run_containers, replicas, expected):
    """Kustomize's `namespace` changes no address. Only a node without peers can work like that."""
    found = run_containers(template(helm, ["replicaCount=1", f"readReplicas.count={replicas}"]), "shop")
    assert {container for (_, container), has_started in found.items() if has_started} == expected
