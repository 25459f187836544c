"""Hides the names of the operator's subscribers from tenants, because the names contain locations."""

from __future__ import annotations

from collections.abc import Callable

from raftstorage.node.engine.engine import Engine
from raftstorage.node.rpc.auth import Caller
from raftstorage.node.service.responses import Responder
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.sites import SITE_SUBSCRIBER_PREFIX


def is_hidden(subscription: pb.Subscription, caller: Caller) -> bool:
    """Return whether the caller is a tenant, and the subscription belongs to the cluster's operators."""
    return caller.is_scoped and bool(subscription.owner.name) and not subscription.owner.scoped


def redact(subscription: pb.Subscription, caller: Caller) -> pb.Subscription:
    """Return a subscription as the caller may see it. The name's prefix still tells a site from a backup."""
    if not is_hidden(subscription, caller):
        return subscription
    shown = pb.Subscription.FromString(subscription.SerializeToString())
    is_site = shown.name.startswith(SITE_SUBSCRIBER_PREFIX)
    shown.name = f"{SITE_SUBSCRIBER_PREFIX}of the operator" if is_site else "backup of the operator"
    if shown.test_restore.problem:
        shown.test_restore.problem = "the operator can see the reason"
    shown.test_restore.ClearField("image_problem")  # an image has all databases, so it is the operator's concern
    return shown


def pack_reply(engine: Engine, responder: Responder) -> Callable[[pb.Event], None]:
    """Return a function that sends a response to a pack request, without the names that the caller may not see."""
    caller = responder.session.caller

    def reply(event: pb.Event) -> None:
        if event.pack.awaited_subscribers:
            event = pb.Event.FromString(event.SerializeToString())  # other callers may get the same event
            for each in event.pack.awaited_subscribers:
                subscription = engine.subscriptions.by_name.get(each.name)
                each.name = redact(subscription, caller).name if subscription else ""
        responder(event)

    return reply if caller.is_scoped else responder
