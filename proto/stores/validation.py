"""Finds the mistakes in a bucket's environment variables that obstore would panic at, or would not name.

Only a value with which no request can succeed is an error. A doubtful value gets a warning, because someone's only
backup may depend on it. Messages omit the values of endpoints and keys, which can contain secrets.
"""

from __future__ import annotations

import os
import re
from urllib.parse import urlsplit

from raftstorage.proto.stores.settings import PROVIDER_PREFIXES, SYNONYMS, merge_variables, read_overrides

#: The variables whose values are sent in HTTP headers, apart from the region.
_HEADER_VARIABLES = (
    "AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_TOKEN", "AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_TOKEN",
    "GOOGLE_BEARER_TOKEN",
)  # fmt: skip
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_ENDPOINT = re.compile(r"(?ai)https?://([^/\s]*@)?[\w.:\[\]-]+(/[^\x00-\x20<>`]*)?")
_VIRTUAL_HOSTS = "AWS_VIRTUAL_HOSTED_STYLE_REQUEST"
_TRUE_VALUES = ("1", "true", "on", "yes", "y")


class MistypedSetting(ValueError):
    """The cause of a store's error if `SettingsCheck.find_error` has found a mistake."""


class SettingsCheck:
    """Checks the variables in effect for URLs with `scheme`. For `prefix`, see `BucketStore.variable_prefix`."""

    def __init__(self, scheme: str, prefix: str) -> None:
        self._prefix = prefix
        merged = merge_variables(read_overrides(scheme, prefix))
        self._values = {name: each for name, each in merged.items() if name.startswith(PROVIDER_PREFIXES[scheme])}
        # The first name outranks the others, of which obstore uses the last in the environment.
        endpoints = [name for name in self._values if name in SYNONYMS[0]]
        self._endpoint = SYNONYMS[0][0] if SYNONYMS[0][0] in endpoints else "".join(endpoints[-1:])

    def _find_typed_name(self, name: str) -> str:
        """Return the name under which the operator has set a variable."""
        synonyms = next((names for names in SYNONYMS if name in names), (name,))
        return next((self._prefix + each for each in synonyms if self._prefix + each in os.environ), name)

    def find_error(self) -> str:
        """Describe a variable with which no request can be built, or return ""."""
        if self._endpoint and not _is_endpoint(self._values[self._endpoint]):
            return (
                f"{self._find_typed_name(self._endpoint)} is not a valid URL. Write it as https://HOST or "
                "http://HOST:PORT, without quotes or spaces"
            )
        region = next((name for name in SYNONYMS[1] if name in self._values), "")
        for name in (*_HEADER_VARIABLES, region):
            if _CONTROL_CHARACTER.search(self._values.get(name, "")):
                return f"{self._find_typed_name(name)} contains a line break or control character. Remove that"
        # Without an endpoint, the region becomes part of a host name.
        if region and not self._endpoint and not re.fullmatch(r"(?a)[\w.-]*", value := self._values[region]):
            return f"{self._find_typed_name(region)} is {value!r}, which is not a region. Write it like eu-west-1"
        return ""

    def find_warning(self, bucket: str) -> str:
        """Describe how the endpoint may send the requests for `bucket` elsewhere, or return ""."""
        if not self._endpoint:
            return ""
        url, name = urlsplit(self._values[self._endpoint]), self._find_typed_name(self._endpoint)
        host, is_in_path = url.hostname or "", url.path.rstrip("/").endswith(f"/{bucket}")
        if self._values.get(_VIRTUAL_HOSTS, "").lower() not in _TRUE_VALUES:
            if is_in_path or host.startswith(f"{bucket}.s3"):
                return f"{name} seems to include the bucket {bucket}. If requests fail, remove the bucket from it"
        elif not (is_in_path or f"{host}.".startswith(f"{bucket}.")):
            return (
                f"the location's bucket {bucket} is ignored: with {self._find_typed_name(_VIRTUAL_HOSTS)}, only "
                f"{name} ({host}) selects the bucket. Find out where the files are before you change a setting"
            )
        return ""

    def add_advice(self, reason: str) -> str:
        """Return obstore's reason for rejecting the settings, with the names of the variables that it means."""
        names = [
            self._find_typed_name(name)
            for name, value in self._values.items()
            if f'"{value}"' in reason
            or f"Url: {value}," in reason
            or ("Invalid Access Key" in reason and name.endswith("_KEY"))
        ]
        return f"{reason.rstrip('.')}. Check {' and '.join(names)}" if names else reason

    def describe_endpoint_rule(self) -> str:
        return f"{self._find_typed_name(self._endpoint or 'AWS_ENDPOINT_URL')} must not include the bucket's name"


def _is_endpoint(text: str) -> bool:
    try:
        url = urlsplit(text)
        return bool(_ENDPOINT.fullmatch(text) and url.hostname and url.port != 0)
    except ValueError:  # the port or an IPv6 address is invalid
        return False
