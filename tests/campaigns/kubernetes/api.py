"""A minimal client for the parts of the Kubernetes API that the checks use."""

from __future__ import annotations

import json
import ssl
import urllib.request
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError

Object = dict[str, Any]


class Api:
    def __init__(self, url: str, token: str) -> None:
        self.url = url
        self._token = token
        # The server has just generated a self-signed certificate, and runs in a private network namespace.
        self._context = ssl._create_unverified_context()  # noqa: S323

    def call(self, verb: str, path: str, body: Object | None = None) -> Object:
        """Send a request and return the response. Raises HTTPError if the request fails."""
        content = json.dumps(body).encode() if body is not None else None
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        request = urllib.request.Request(self.url + path, content, headers, method=verb)  # noqa: S310
        with urllib.request.urlopen(request, context=self._context, timeout=60) as reply:  # noqa: S310
            found: Object = json.load(reply)
        return found

    def items(self, path: str) -> list[Object]:
        found: list[Object] = self.call("GET", path)["items"]
        return found

    def status(self, verb: str, path: str, body: Object | None = None) -> int:
        """Return the HTTP status of the response, or 0 if there is no response."""
        try:
            self.call(verb, path, body)
        except HTTPError as refused:
            return refused.code
        except URLError:
            return 0
        return 200

    def kubeconfig(self, path: Path) -> Path:
        """Write the kubeconfig file that helm and the Kubernetes components use."""
        cluster = {"server": self.url, "insecure-skip-tls-verify": True}
        given = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "here", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "here", "context": {"cluster": "here", "user": "admin"}}],
            "current-context": "here",
        }
        path.write_text(json.dumps(given))
        path.chmod(0o600)
        return path
