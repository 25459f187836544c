"""The settings of a bucket: its environment variables, and the region of an S3 bucket."""

from __future__ import annotations

import os
import re
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPException
from itertools import chain

REGION_TIMEOUT_SECONDS = 15
_PROVIDER_PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
#: Variables that obstore does not know. `BucketStore` interprets them, or they accompany exported credentials.
_OWN_VARIABLES = ("AWS_EC2_METADATA_DISABLED", "AWS_REQUEST_CHECKSUM_CALCULATION", "AWS_CREDENTIAL_EXPIRATION")
#: Settings with several names, in order of precedence. obstore accepts the last name as an argument.
_SYNONYMS = (("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"), ("AWS_REGION", "AWS_DEFAULT_REGION"))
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
    """Return the provider's variables that are set with `prefix`, by their names without the prefix."""
    start = prefix + _PROVIDER_PREFIXES[scheme]
    found = {name.removeprefix(prefix): value for name, value in os.environ.items() if name.startswith(start)}
    for names in _SYNONYMS:
        if values := [found.pop(name) for name in names if name in found]:
            found[names[-1]] = values[0]
    return found if prefix else {}


@contextmanager
def hiding_rivals(overrides: dict[str, str]) -> Iterator[None]:
    """Hide from obstore the environment variables that would take precedence over `overrides`, or mix with them.

    obstore reads the environment when it creates a client, and an argument replaces only the variable of the same
    name. `os.environ` does not change, so other Python code still sees all variables.
    """
    rivals = {name for names in _SYNONYMS if names[-1] in overrides for name in names}
    if own := next((kind for kind in _CREDENTIAL_KINDS if overrides.keys() & kind), None):
        rivals |= set(chain(*_CREDENTIAL_KINDS, _CREDENTIAL_SWITCHES)).difference(own, _AZURE_CLIENT_IDS)
    with _environment_lock:
        hidden = {name: os.environ[name] for name in rivals - overrides.keys() if name in os.environ}
        for name in hidden:
            os.unsetenv(name)
        try:
            yield
        finally:
            for name, value in hidden.items():
                os.putenv(name, value)


def to_obstore_config(overrides: dict[str, str]) -> dict[str, str]:
    """Convert variables to obstore's settings, which take precedence over the environment."""
    return {name.lower(): value for name, value in overrides.items() if name not in _OWN_VARIABLES}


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
