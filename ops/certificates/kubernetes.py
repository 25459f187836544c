"""The certificates of a Helm release, and the Kubernetes Secrets that hold them."""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from raftstorage.ops.certificates.x509 import CertificateInfo, check_host
from raftstorage.proto.databases import check_name
from raftstorage.proto.transport.tls import CA_FILE, CERTIFICATE_FILE, CRL_FILE, KEY_FILE
from raftstorage.proto.util.presence import exists

_CHART = "raftstorage"
#: The chart cuts the names of its objects to this length, before it adds their suffixes.
_MAX_FULLNAME_CHARS = 40
_LABEL = "[a-z0-9]([a-z0-9-]*[a-z0-9])?"
#: The certificates of the release's Jobs. Each is named after its role.
_JOB_ROLES = ("operator", "reader")


class PlannedCertificate(NamedTuple):
    """The arguments for `Authority.issue`."""

    name: str
    roles: Sequence[str]
    hosts: Sequence[str] = ()


def list_node_hosts(release: str, namespace: str, cluster_domain: str, fullname: str = "") -> list[str]:
    """Return the names of a release's services and pods. Raises ValueError if a name is invalid."""
    fullname = fullname or (release if _CHART in release else f"{release}-{_CHART}")
    fullname = fullname[:_MAX_FULLNAME_CHARS].removesuffix("-")
    for what, name in (("namespace", namespace), ("service name", fullname)):
        if not re.fullmatch(_LABEL, name):
            raise ValueError(f"{name!r} is not a valid {what}: use lowercase letters, digits and hyphens")
    domain = f"{namespace}.svc.{cluster_domain}"
    services = [
        f"{fullname}{suffix}{qualifier}"
        for suffix in ("", "-write", "-read", "-peers")
        for qualifier in ("", f".{namespace}", f".{namespace}.svc", f".{domain}")
    ]
    return [*services, f"*.{fullname}-peers.{domain}", f"*.{fullname}-replicas.{domain}"]


def list_namespaces(issued: Mapping[str, CertificateInfo]) -> set[str]:
    """Return the namespaces whose nodes have one of these certificates. See `list_node_hosts`."""
    hosts = (host for certificate in issued.values() for host in certificate.hosts)
    return {found[1] for host in hosts if (found := re.match(r"\*\.[^.]+-peers\.([^.]+)\.svc\.", host))}


def plan_certificates(
    release: str, hosts: Sequence[str], databases: Sequence[str], issued: Mapping[str, CertificateInfo]
) -> list[PlannedCertificate]:
    """Return the certificates of the nodes, of the Jobs, and of each database's applications.

    A certificate in `issued` keeps its roles and hosts, because other programs may depend on them. Raises
    ValueError if a name is invalid, or belongs to a certificate with another purpose.
    """
    if not re.fullmatch(rf"{_LABEL}(\.{_LABEL})*", release):
        raise ValueError(f"{release!r} is not a valid release name: use lowercase letters, digits and hyphens")
    planned: dict[str, PlannedCertificate] = {}

    def add(role: str, name: str, hosts: Sequence[str] = ()) -> None:
        # A release and its database often have the same name, so the later certificate gets a suffix.
        for candidate in (name, f"{name}-{role.partition('/')[0]}"):
            old = issued.get(candidate)
            # The CA's directory has a name here too, and `certs withdraw` takes a number for a CA.
            is_reserved = candidate == "authority" or candidate.isdigit() or candidate in planned
            if not is_reserved and (old is None or role in old.roles):
                all_hosts = [*map(check_host, hosts), *(old.hosts if old else ())]
                planned[candidate] = PlannedCertificate(candidate, old.roles if old else [role], all_hosts)
                return
        raise ValueError(
            f"cannot issue a certificate with the role {role}: the names {name} and {candidate} have other "
            "purposes. Issue it under another name with `raftstorage certs issue`"
        )

    for role in _JOB_ROLES:
        add(role, role)
    add("peer", release, hosts)
    for database in dict.fromkeys(map(check_name, databases)):
        add(f"writer/{database}", re.sub("[^a-z0-9]+", "-", database.lower()).strip("-"))
    return list(planned.values())


def build_secret(directory: Path, namespace: str) -> dict[str, Any]:
    """Return the Secret NAME-tls with the files of the TLS directory NAME."""
    files = [directory / name for name in (CERTIFICATE_FILE, KEY_FILE, CA_FILE, CRL_FILE)]
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": f"{directory.name}-tls", "namespace": namespace},
        "data": {file.name: base64.b64encode(file.read_bytes()).decode() for file in files if exists(file)},
    }
