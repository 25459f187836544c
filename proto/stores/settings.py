"""The settings of a bucket: its environment variables, and the region of an S3 bucket."""

from __future__ import annotations

import os
import re
import urllib.error
import urllib.request
from http.client import HTTPException

REGION_TIMEOUT_SECONDS = 15
_PROVIDER_PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
#: Variables that `BucketStore` interprets, and that obstore does not know.
_OWN_VARIABLES = ("AWS_EC2_METADATA_DISABLED", "AWS_REQUEST_CHECKSUM_CALCULATION")
#: S3 responds with a 301 without a Location header to a request for a bucket in another region.
_WRONG_REGION = re.compile(r"(https?://[^?\s]+).* Received redirect without LOCATION")


def read_overrides(scheme: str, prefix: str) -> dict[str, str]:
    """Return the provider's environment variables that are set with `prefix`, by their names without the prefix.

    Raises ValueError if the result would be combined with the session token of other keys.
    """
    if not prefix:
        return {}
    start = prefix + _PROVIDER_PREFIXES[scheme]
    found = {name.removeprefix(prefix): value for name, value in os.environ.items() if name.startswith(start)}
    if "AWS_ACCESS_KEY_ID" in found and "AWS_SESSION_TOKEN" in os.environ.keys() - found.keys():
        raise ValueError(
            f"cannot use {prefix}AWS_ACCESS_KEY_ID: AWS_SESSION_TOKEN belongs to other keys, and would be sent "
            f"too. Set {prefix}AWS_SESSION_TOKEN, or use keys without a session token for both stores"
        )
    return found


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
