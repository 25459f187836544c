"""The Job that keeps a Helm release's CA and certificates in Secrets."""

from __future__ import annotations

import base64
import copy
import random
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import product
from typing import Any

import pytest
from cryptography import x509
from raftstorage.ops.certificates.release_secrets import REPLACE_ANNOTATION, REVOKE_ANNOTATION, ReleaseSecrets
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.transport.tls import pem_blocks

ROLES = {"node": "peer", "app": "writer/shop"}


class MockApi:
    """A mock of one namespace's Secrets. The write number `failing_write` fails."""

    def __init__(self) -> None:
        self.secrets: dict[str, Any] = {}
        self.failing_write = 0
        self.now = datetime(2030, 1, 1, tzinfo=UTC)

    def find(self, path: str) -> Any:
        return copy.deepcopy(self.secrets.get(path.rpartition("/")[2]))

    def replace(self, path: str, body: Any) -> Any:
        self.failing_write -= 1
        if self.failing_write == 0:
            raise CommandError("the API server is down")
        self.secrets[path.rpartition("/")[2]] = copy.deepcopy(body)
        return body

    create = replace

    def run(self, namespace: str = "db", hosts: tuple[str, ...] = ("service",), roles: Any = ROLES) -> None:
        ReleaseSecrets(self, namespace, "demo", roles, self.now).update(hosts)

    def annotate(self, name: str, annotation: str, value: str) -> None:
        self.secrets[name]["metadata"]["annotations"] = {annotation: value}

    def read(self, name: str, file: str = "tls.crt") -> bytes:
        return base64.b64decode(self.secrets[name]["data"].get(file, ""))

    def accepts(self, holder: str, certificate: bytes) -> bool:
        """Return whether a pod with the Secret `holder` accepts the certificate."""
        shown = x509.load_pem_x509_certificate(certificate)
        trusted = x509.load_pem_x509_certificates(self.read(holder, "ca.crt"))
        lists = [
            x509.load_pem_x509_crl(each.encode()) for each in pem_blocks(self.read(holder, "ca.crl"), "X509 CRL")
        ]
        is_revoked = any(entry.serial_number == shown.serial_number for each in lists for entry in each)
        is_trusted = any(each.subject == shown.issuer for each in trusted)
        return is_trusted and not is_revoked and self.now < shown.not_valid_after_utc


@pytest.fixture
def api() -> MockApi:
    installed = MockApi()
    installed.run()
    return installed


def test_a_certificate_is_renewed_after_half_its_life_and_keeps_its_hosts(api: MockApi) -> None:
    api.run(hosts=("service", "db.example.org"))
    before = copy.deepcopy(api.secrets)
    api.now += timedelta(days=900)
    api.run()
    assert api.secrets == before
    api.now += timedelta(days=30)
    api.run()
    assert all(api.secrets[name]["data"]["tls.crt"] != before[name]["data"]["tls.crt"] for name in ROLES)
    names = x509.load_pem_x509_certificate(api.read("node")).extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    )
    assert "db.example.org" in names.value.get_values_for_type(x509.DNSName)


@pytest.mark.parametrize("fault", ["lost CA", "copied namespace", "foreign certificate"])
def test_secrets_that_do_not_belong_together_are_left_alone(api: MockApi, fault: str) -> None:
    if fault == "lost CA":
        del api.secrets["demo-ca"]
    elif fault == "foreign certificate":
        other = MockApi()
        other.run()
        api.secrets["app"] = other.secrets["app"]
    before = copy.deepcopy(api.secrets)
    with pytest.raises(CommandError, match="elete"):
        api.run("staging" if fault == "copied namespace" else "db")
    assert api.secrets == before


@pytest.mark.parametrize("seed", range(5))
def test_no_sequence_of_requests_locks_out_a_pod_or_readmits_a_stolen_key(api: MockApi, seed: int) -> None:
    """Runs fail at any write and are repeated, and the operator asks for steps in any order."""
    rng = random.Random(seed)
    stolen: list[bytes] = []  # the certificates whose access has been ended
    superseded: list[bytes] = []  # those that were issued before the latest switch
    copies, next_step = [api.read("app")], "add"
    for _ in range(25):
        action = rng.choice(["add", "switch", "withdraw", "revoke", "wait", next_step])
        if action == "wait":
            api.now += timedelta(days=300)
        elif action == "revoke":
            api.annotate("app", REVOKE_ANNOTATION, "true")
            stolen += copies
        else:
            api.annotate("demo-ca", REPLACE_ANNOTATION, action)
        if action == next_step:
            next_step = {"add": "switch", "switch": "withdraw", "withdraw": "add"}[action]
            if action == "switch":
                superseded = list(copies)
            elif action == "withdraw":
                stolen += superseded
        api.failing_write = rng.randint(1, 6)
        try:
            api.run()
        except CommandError:
            api.run()
        api.failing_write = 0
        copies.append(api.read("app"))
        assert api.accepts("node", api.read("app")) and api.accepts("app", api.read("node"))
        assert not any(api.accepts("node", each) for each in stolen)


@pytest.mark.parametrize("seed", range(5))
def test_a_failed_run_that_nobody_repeats_locks_out_no_pod(api: MockApi, seed: int) -> None:
    """The operator continues with the next step. Until the next run, a pod may still have its previous files."""
    rng = random.Random(seed)
    for step in ["add", "switch", "withdraw"] * 8:
        before = copy.deepcopy(api)
        api.annotate("demo-ca", REPLACE_ANNOTATION, step)
        api.failing_write = rng.randint(1, 6)
        with suppress(CommandError):
            api.run()
        for holder, caller in product((before, api), repeat=2):
            assert holder.accepts("node", caller.read("app")) and holder.accepts("app", caller.read("node"))


def test_a_secret_that_returns_after_its_ca_was_replaced_is_renewed(api: MockApi) -> None:
    """A rollback removes a database from the values, and a later upgrade adds it again."""
    for step in ("add", "switch", "withdraw"):
        api.annotate("demo-ca", REPLACE_ANNOTATION, step)
        api.run(roles={"node": "peer"})
    assert not api.accepts("node", api.read("app"))
    api.run()
    assert api.accepts("node", api.read("app")) and api.accepts("app", api.read("node"))


@pytest.mark.parametrize(("value", "is_revoked"), [("true", True), ("false", False), ("now", False)])
def test_only_a_true_annotation_revokes(api: MockApi, value: str, is_revoked: bool) -> None:
    certificate = api.read("app")
    api.annotate("app", REVOKE_ANNOTATION, value)
    api.run()
    assert api.accepts("node", certificate) is not is_revoked
