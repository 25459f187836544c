"""The membership manager of a node that is not a copy, for tests that have only a driver."""

from raftstorage.node.datadir.identity import new_instance
from raftstorage.node.membership.members import MembershipManager
from raftstorage.node.replica.lag import LagMeter


def manage_members(driver, meter=None):
    return MembershipManager(driver, new_instance, {}, meter or LagMeter(), restored=False)
