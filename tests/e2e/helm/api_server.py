"""A minimal Kubernetes API server with which helm can create, update, delete and look up objects.

No controllers run. When a Job is created, `ends` decides its result: True (completed), False (failed) or None
(never finishes). Helm 4 uses server-side apply, of which only the conflict caused by `kubectl scale` is modelled.
"""

from __future__ import annotations

import base64
import json
import re
import threading
from collections.abc import Callable, Iterable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import TracebackType
from typing import Any
from urllib.parse import parse_qs, urlsplit

Object = dict[str, Any]

KINDS = {
    "v1": ("ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service", "ServiceAccount"),
    "apps/v1": ("StatefulSet",),
    "batch/v1": ("CronJob", "Job"),
    "policy/v1": ("PodDisruptionBudget",),
    "rbac.authorization.k8s.io/v1": ("Role", "RoleBinding"),
}
NOT_FOUND = 404, {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}
INVALID = 422, {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "Invalid", "code": 422}
#: The response that Kubernetes sends for a field manager conflict.
CONFLICT = (
    409,
    {
        "kind": "Status",
        "apiVersion": "v1",
        "status": "Failure",
        "reason": "Conflict",
        "code": 409,
        "message": 'Apply failed with 1 conflict: conflict with "kubectl" with subresource "scale" using apps/v1: '
        ".spec.replicas",
        "details": {"causes": [{"reason": "FieldManagerConflict", "field": ".spec.replicas"}]},
    },
)


class ApiServer:
    """A fake API server on loopback. Use it as a context manager, and pass `options` to helm."""

    def __init__(
        self, objects: Iterable[Object] = (), ends: Callable[[Object], bool | None] | None = None
    ) -> None:
        self.objects = {(each["kind"], each["metadata"]["name"]): each for each in objects}
        self._ends = ends or (lambda job: True)
        self._scaled: set[tuple[str, str]] = set()
        self.closing = threading.Event()
        server = self

        class Handler(BaseHTTPRequestHandler):
            def respond(self) -> None:
                length = int(self.headers.get("Content-Length", 0))
                body = _read(self.rfile.read(length))
                applied = self.headers.get("Content-Type", "").startswith("application/apply-patch")
                if "watch=true" in self.path and "sendInitialEvents" not in self.path:
                    # The existing objects were already listed, and no controller changes them.
                    server.closing.wait()
                    self.close_connection = True
                    return
                code, reply = server.respond("APPLY" if applied else self.command, self.path, body)
                content = json.dumps(reply).encode() if reply else b""
                self.send_response(code)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                self.wfile.write(content)

            do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = respond  # noqa: N815

            def log_message(self, *_: object) -> None: ...

        self._http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._http.daemon_threads = True
        self._thread = threading.Thread(target=self._http.serve_forever, args=(0.01,))

    @property
    def options(self) -> list[str]:
        return ["--kube-apiserver", f"http://127.0.0.1:{self._http.server_port}"]

    def __enter__(self) -> ApiServer:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.closing.set()
        self._http.shutdown()
        self._thread.join()
        self._http.server_close()

    def scale(self, name: str, replicas: int) -> None:
        """Scale a StatefulSet like `kubectl scale`, which then owns the `replicas` field.

        After scaling to 0 and back, Kubernetes records no owner for the field.
        """
        key = "StatefulSet", name
        if replicas and self.objects[key]["spec"]["replicas"]:
            self._scaled.add(key)
        else:
            self._scaled.discard(key)
        self.objects[key]["spec"]["replicas"] = replicas

    def respond(self, verb: str, url: str, body: Object) -> tuple[int, Object]:
        path, query = urlsplit(url).path, parse_qs(urlsplit(url).query)
        # reject streaming lists like older servers, so that helm uses a plain list
        if "sendInitialEvents" in query:
            return INVALID
        found = re.fullmatch(r"/apis?/(.+)/namespaces/db/([a-z]+)(?:/([^/]+))?", path)
        if found is None:
            return _discovery(path)
        version, plural, name = found.groups()
        (kind,) = (each for each in KINDS[version] if _plural(each) == plural)
        if verb == "GET" and name is None:
            return 200, {
                "kind": f"{kind}List",
                "apiVersion": version,
                "metadata": {},
                "items": self._list(kind, query),
            }
        key = kind, name or body["metadata"]["name"]
        if verb == "APPLY" and key in self._scaled:
            same = body["spec"]["replicas"] == self.objects[key]["spec"]["replicas"]
            if not same and query.get("force") != ["true"]:
                return CONFLICT
            if not same:
                self._scaled.discard(key)
        if "dryRun" in query:
            return 200, body
        if verb == "POST" or (verb == "APPLY" and key not in self.objects):
            if kind == "Job":
                body["status"] = _status(self._ends(body))
            self.objects[key] = body
        elif key not in self.objects:
            return NOT_FOUND
        elif verb in ("PUT", "APPLY"):  # only helm sets the other fields
            self.objects[key] = body
        elif verb == "PATCH":
            self.objects[key] = _merged(self.objects[key], body)
        elif verb == "DELETE":
            return 200, self.objects.pop(key)
        return 200, self.objects[key]

    def _list(self, kind: str, query: dict[str, list[str]]) -> list[Object]:
        labels = [each.split("=") for each in ",".join(query.get("labelSelector", [])).split(",") if each]
        name = "".join(query.get("fieldSelector", [])).removeprefix("metadata.name=")
        return [
            each
            for (object_kind, named), each in self.objects.items()
            if object_kind == kind
            and name in ("", named)
            and all(each["metadata"].get("labels", {}).get(label) == value for label, value in labels)
        ]


def _read(body: bytes) -> Object:
    """Decode a request body. helm sends its release Secrets as protobuf, and everything else as JSON."""
    if not body.startswith(b"k8s\0"):
        return json.loads(body) if body else {}  # type: ignore[no-any-return]
    secret = list(_fields(dict(_fields(body[4:]))[2]))
    metadata = list(_fields(dict(secret)[1]))
    labels = [dict(_fields(value)) for number, value in metadata if number == 11]
    data = [dict(_fields(value)) for number, value in secret if number == 2]
    return {
        "kind": "Secret",
        "apiVersion": "v1",
        "metadata": {
            "name": dict(metadata)[1].decode(),
            "labels": {each[1].decode(): each[2].decode() for each in labels},
        },
        "data": {each[1].decode(): base64.b64encode(each[2]).decode() for each in data},
        "type": dict(secret)[3].decode(),
    }


def _fields(message: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the number and content of each length-delimited protobuf field."""
    at = 0

    def number() -> int:
        nonlocal at
        value = shift = 0
        while True:
            byte = message[at]
            at += 1
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    while at < len(message):
        tag = number()
        size = number()
        if tag & 7 == 2:
            yield tag >> 3, message[at : at + size]
            at += size


def _plural(kind: str) -> str:
    return kind.lower() + "s"


def _discovery(path: str) -> tuple[int, Object]:
    if path == "/version":
        return 200, {"major": "1", "minor": "34", "gitVersion": "v1.34.0"}
    if path == "/api":
        return 200, {"kind": "APIVersions", "versions": ["v1"]}
    if path == "/apis":
        versions = [{"groupVersion": each, "version": "v1"} for each in KINDS if "/" in each]
        groups = [
            {"name": each["groupVersion"][:-3], "versions": [each], "preferredVersion": each} for each in versions
        ]
        return 200, {"kind": "APIGroupList", "apiVersion": "v1", "groups": groups}
    if path == "/openapi/v2":
        return 200, {}  # an empty schema disables validation
    version = path.removeprefix("/apis/").removeprefix("/api/")
    if version not in KINDS:
        return NOT_FOUND
    verbs = ["create", "delete", "get", "list", "patch", "update", "watch"]
    resources = [
        {"name": _plural(kind), "singularName": kind.lower(), "kind": kind, "namespaced": True, "verbs": verbs}
        for kind in KINDS[version]
    ]
    return 200, {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": version, "resources": resources}


def _status(done: bool | None) -> Object:
    if done is None:
        return {}
    return {"conditions": [{"type": "Complete" if done else "Failed", "status": "True"}]}


def _merged(old: Any, patch: Any) -> Any:
    """Apply a merge patch. Lists are replaced as a whole, which is sufficient for these tests."""
    if not isinstance(patch, dict) or not isinstance(old, dict):
        return patch
    merged = {key: _merged(old.get(key), value) for key, value in patch.items() if value is not None}
    return {key: value for key, value in old.items() if key not in patch} | merged
