"""The check of an application outside Kubernetes, which can neither resolve nor reach the pods."""

from __future__ import annotations

import shlex
import sys

from tests.campaigns.kubernetes import manual
from tests.campaigns.kubernetes.machine import ADDRESS
from tests.campaigns.kubernetes.release import NAMESPACE, Release

#: The address of the Kubernetes machine, as seen from the application's network namespace.
EXTERNAL = "10.77.0.1"
ENTER = "nsenter --net=/run/outside"
#: The application's only routes lead to the Kubernetes machine, whose DNS server it may not use.
#: `ip netns add` would mount over the pods' namespaces, which containerd could then not remove.
NETWORK = f"""
touch /run/outside
unshare --net=/run/outside true
ip link add outside0 type veth peer name outside1 netns /run/outside
ip address add {EXTERNAL}/24 dev outside0
ip link set outside0 up
{ENTER} sh -ec 'ip link set lo up; ip link set outside1 up; ip address add 10.77.0.2/24 dev outside1
    ip route add {ADDRESS} via {EXTERNAL}'
for protocol in udp tcp; do iptables -I INPUT -i outside0 -p $protocol --dport 53 -j REJECT; done
"""
#: Commits under each of three leaders, of which at most one is the node that the application is connected to.
APPLICATION = """
import subprocess, sys, ZODB
from raftstorage.client import ClientStorage

db = ZODB.DB(ClientStorage(sys.argv[1] + "/shop", tls="certs/app"))
for node in ("1", "2", "3"):
    transfer = ["raftstorage", "transfer-leader", sys.argv[1], "--to", node, "--tls", "certs/admin"]
    # On a busy machine, an election can depose the leader to which the command has sent its request.
    assert any(subprocess.run(transfer).returncode == 0 for _ in range(3))
    with db.transaction() as connection:
        connection.root()["commits"] = connection.root().get("commits", 0) + 1
db.close()
"""


def check_outside(objects: Release) -> None:
    """An application commits with TLS through a NodePort service, and through the manual's port forward."""
    release = Release(objects.machine, "exposed")
    release.install(f"--set service.type=NodePort,tls.extraHosts[0]={EXTERNAL} --set 'databases={{shop}}'")
    laptop = release.copy_secrets().parent
    release.sh(NETWORK)
    pod_ip = release.pods()["exposed-raftstorage-0"]["status"]["podIP"]
    release.sh(f"{ENTER} getent hosts {release.host('exposed-raftstorage-0')}", fails=True)
    release.sh(f"{ENTER} ip route get {pod_ip}", fails=True)

    application = f"env -C {laptop} {ENTER} {shlex.join([sys.executable, '-c', APPLICATION])}"
    (port,) = release.api.call("GET", f"{NAMESPACE}/services/exposed-raftstorage-write")["spec"]["ports"]
    release.sh(f"{application} {EXTERNAL}:{port['nodePort']}")
    forward = manual.span("kubectl port-forward").replace("objects", "exposed")
    release.sh(f"""
        {ENTER} {forward} > forward.log 2>&1 &
        trap "kill $!" EXIT
        until grep -q Forwarding forward.log; do sleep 0.2; done
        {application} {manual.span("localhost:7441")}
    """)
    with release.root(storage="shop") as root:
        assert root["commits"] == 6
    release.uninstall()
