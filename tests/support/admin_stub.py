"""A stub of the Admin service that adds the protocol's range, which a plain gRPC channel does not send."""

from functools import partial

from raftstorage.proto.admin_pb2_grpc import AdminStub
from raftstorage.proto.versions import PROTOCOL, RANGE_KEY, format_range

ADMIN_METADATA = ((RANGE_KEY, format_range(PROTOCOL)),)


def _call_with_range(method, request, *, metadata=(), **options):
    return method(request, metadata=(*metadata, *ADMIN_METADATA), **options)


def create_admin_stub(channel):
    stub = AdminStub(channel)
    for name, method in list(vars(stub).items()):
        setattr(stub, name, partial(_call_with_range, method))
    return stub
