"""The error with which the Admin service's handlers reject a request."""

from __future__ import annotations

import grpc


class AdminError(Exception):
    """An admin request was rejected. Carries the gRPC status code and the reason."""

    def __init__(self, code: grpc.StatusCode, reason: str) -> None:
        super().__init__(reason)
        self.code = code
