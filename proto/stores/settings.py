"""The settings of a bucket: its environment variables, and the region of an S3 bucket."""

from __future__ import annotations

import os
import re
import threading
import urllib.error
import urllib.request
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from http.client import HTTPException
from itertools import chain

REGION_TIMEOUT_SECONDS = 15
#: The `BucketStore.variable_prefix` of backups.
BACKUP_VARIABLE_PREFIX = "RAFTSTORAGE_BACKUP_"
PROVIDER_PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
#: The variables that configure the connection to any provider.
_CONNECTION_VARIABLE = re.compile(r"SSL_CERT_(FILE|DIR)|(?i:(https?|all|no)_proxy)")
#: The names of the endpoint and of the region, in order of precedence.
SYNONYMS = (("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"), ("AWS_REGION", "AWS_DEFAULT_REGION"))
#: An Azure identity needs one of these variables, which selects no kind of credentials unless it stands alone.
_AZURE_CLIENT_IDS = ("AZURE_CLIENT_ID", "AZURE_STORAGE_CLIENT_ID")
#: The variables that select each kind of credentials.
_CREDENTIAL_KINDS = (
    ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI",),
    ("GOOGLE_BEARER_TOKEN",),
    ("GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH"),
    ("GOOGLE_SERVICE_ACCOUNT_KEY",),
    ("GOOGLE_APPLICATION_CREDENTIALS",),
    ("AZURE_STORAGE_TOKEN",),
    ("AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_ACCESS_KEY", "AZURE_STORAGE_MASTER_KEY"),
    ("AZURE_STORAGE_SAS_KEY", "AZURE_STORAGE_SAS_TOKEN"),
    ("AZURE_STORAGE_CLIENT_SECRET", "AZURE_CLIENT_SECRET"),
    ("AZURE_USE_AZURE_CLI",),
    ("AZURE_OBJECT_ID", "AZURE_MSI_RESOURCE_ID"),
    ("AZURE_FEDERATED_TOKEN_FILE", *_AZURE_CLIENT_IDS),
)
#: Variables that change which credentials are used, whatever their kind.
_CREDENTIAL_SWITCHES = (
    "AWS_SESSION_TOKEN", "AWS_TOKEN", "AWS_SKIP_SIGNATURE", "GOOGLE_SKIP_SIGNATURE", "AZURE_SKIP_SIGNATURE",
    "AZURE_CREDENTIAL_TYPE",
)  # fmt: skip
#: S3 responds with a 301 without a Location header to a request for a bucket in another region.
_WRONG_REGION = re.compile(r"(https?://[^?\s]+).* Received redirect without LOCATION")


_environment_lock = threading.Lock()


def read_overrides(scheme: str, prefix: str) -> dict[str, str]:
    """Return the store's variables that are set with `prefix`, by their names without the prefix."""
    prefixed = {name.removeprefix(prefix): value for name, value in os.environ.items() if name.startswith(prefix)}
    found = {
        name: value
        for name, value in prefixed.items()
        if name.startswith(PROVIDER_PREFIXES[scheme]) or _CONNECTION_VARIABLE.fullmatch(name)
    }
    for names in SYNONYMS:
        if values := [found.pop(name) for name in names if name in found]:
            found[names[-1]] = values[0]
    return found


def merge_variables(overrides: Mapping[str, str]) -> dict[str, str]:
    """Return the environment with `overrides`, and without the variables that would outrank or mix with them.

    A provider's variables lose their final line break, which a value from a file or a Kubernetes Secret often has.
    """
    rivals = {name for names in SYNONYMS if overrides.keys() & names for name in names}
    if own := next((kind for kind in _CREDENTIAL_KINDS if overrides.keys() & kind), None):
        rivals |= set(chain(*_CREDENTIAL_KINDS, _CREDENTIAL_SWITCHES)).difference(own, _AZURE_CLIENT_IDS)
    merged = {name: value for name, value in os.environ.items() if name not in rivals} | dict(overrides)
    providers = tuple(PROVIDER_PREFIXES.values())
    return {name: value.rstrip("\r\n") if name.startswith(providers) else value for name, value in merged.items()}


def is_conditional_put_disabled(location: str, prefix: str) -> bool:
    """Return whether the operator has turned off conditional PUT, so that `location` allows only one writer."""
    variables = merge_variables(read_overrides("s3", prefix))
    return location.startswith("s3:") and variables.get("AWS_CONDITIONAL_PUT", "").strip() == "disabled"


@contextmanager
def use_environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Make `variables` the environment of native code, because obstore reads it when it creates a client.

    `os.environ` does not change, so other Python code still sees the process's own variables.
    """
    with _environment_lock:
        changed = [name for name in {*variables, *os.environ} if variables.get(name) != os.environ.get(name)]
        try:
            _set_native_variables(changed, variables)
            yield
        finally:
            _set_native_variables(changed, os.environ)


def _set_native_variables(names: Iterable[str], values: Mapping[str, str]) -> None:
    for name in names:
        if name in values:
            os.putenv(name, values[name])
        else:
            os.unsetenv(name)


def find_bucket_region(error_text: str) -> str:
    """Return the bucket's region if an obstore error is a redirect to another region, or else "".

    obstore does not expose the response's headers, so the request is repeated, without credentials.
    """
    redirect = _WRONG_REGION.search(error_text)
    if redirect is None:
        return ""
    request = urllib.request.Request(redirect[1], method="HEAD")  # noqa: S310
    try:
        response = urllib.request.urlopen(request, timeout=REGION_TIMEOUT_SECONDS)  # noqa: S310
    except urllib.error.HTTPError as error:
        response = error
    except (OSError, HTTPException):
        return ""
    with response:
        region: str = response.headers.get("x-amz-bucket-region", "")
    return region if re.fullmatch(r"[a-z0-9-]{1,40}", region) else ""  # it becomes part of a host name
