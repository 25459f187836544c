"""The membership manager of a node that is not a copy, for tests that have only a driver."""

from raftstorage.node.datadir.identity import new_instance
from raftstorage.node.membership.members import MembershipManager


def manage_members(driver):
    return MembershipManager(driver, new_instance, {}, restored=False)
