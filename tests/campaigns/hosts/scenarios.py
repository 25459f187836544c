"""The faults of the campaign. Each function injects one into a running `Lab`, and checks what follows."""

from __future__ import annotations

import errno
import shutil
import signal
import time
from collections.abc import Callable
from typing import NamedTuple

from raftstorage.node.replica.retention import MIN_RETENTION_SECONDS

from tests.campaigns.hosts import history
from tests.campaigns.hosts.lab import CLIENTS, MAX_PAUSE_SECONDS, OPERATOR, PORT, SITE, Lab, Layout
from tests.campaigns.hosts.programs import METRICS_PORT

FULL_SIZED = "meta length > 1400"
HUNG = 10**9


class Scenario(NamedTuple):
    run: Callable[[Lab], None]
    layout: Layout


SCENARIOS: dict[str, Scenario] = {}


def scenario(**layout):
    def register(function):
        SCENARIOS[function.__name__.replace("_", "-")] = Scenario(function, Layout(**layout))
        return function

    return register


# ---- processes ----


@scenario()
def crash_leader(lab):
    """The leader is killed."""
    lab.signal(lab.leader, signal.SIGKILL)
    lab.watch()


@scenario()
def stop_leader(lab):
    """The leader is stopped with SIGSTOP."""
    lab.signal(lab.leader, signal.SIGSTOP)
    lab.watch()


@scenario()
def stop_follower(lab):
    """A follower is stopped with SIGSTOP."""
    lab.signal(lab.followers[0], signal.SIGSTOP)
    lab.watch()


@scenario()
def stop_client_in_commit(lab):
    """A client is stopped between vote and finish. The others may wait for its lease of 30 s."""
    lab.skips_etcd = True
    (lab.directory / "c2.stop").touch()
    lab.watch(36, limit=35, clients=["c1", "c3"])


@scenario(open_files=1024)
def leaked_connections(lab):
    """Nodes may open 1,024 files, and a monitor leaks 1,200 connections to each port of the leader."""
    lab.skips_etcd = True
    for port in (PORT, METRICS_PORT):
        lab.start_program(f"leak-{port}", OPERATOR, "leak_connections", lab.leader, port, 1200)
    time.sleep(6)
    lab.run_program("commit_large", "blob", 100)  # needs new log segments
    lab.expect(lab.is_running(lab.leader), "the node exited")
    lab.watch()


# ---- partitions ----


@scenario()
def isolate_leader(lab):
    """The leader loses the other nodes and the clients."""
    lab.hosts.drop([lab.leader], lab.everyone)
    lab.watch()


@scenario()
def isolate_follower(lab):
    """A follower loses the other nodes, but clients still reach it."""
    lab.hosts.drop(lab.followers[:1], lab.nodes)
    lab.watch()


@scenario()
def clients_cut_from_leader(lab):
    """The clients reach the followers, but not the leader."""
    lab.hosts.drop([lab.leader], CLIENTS)
    lab.watch()


@scenario()
def leader_deaf(lab):
    """The leader sends, but receives nothing."""
    lab.hosts.drop(lab.everyone, [lab.leader], both=False)
    lab.watch()


@scenario()
def leader_mute(lab):
    """The leader receives, but its packets to the followers are lost."""
    lab.hosts.drop([lab.leader], lab.followers, both=False)
    lab.watch()


@scenario()
def bridge(lab):
    """The leader reaches only one follower, which reaches both other nodes."""
    lab.hosts.drop([lab.leader], lab.followers[:1])
    lab.watch()


@scenario()
def blackout(lab):
    """The switch drops everything for 14 s. The pause counts from the end, which TCP's backoff must not delay."""
    lab.hosts.drop(lab.everyone, lab.everyone, both=False)
    time.sleep(14)
    lab.hosts.heal()
    lab.fault_began = time.monotonic()
    lab.watch()


@scenario()
def flapping(lab):
    """The link of the first leader is down for 1.5 s in every 3 s."""
    for _ in range(7):
        lab.hosts.drop([lab.leader], lab.everyone)
        time.sleep(1.5)
        lab.hosts.heal()
        time.sleep(1.5)
    lab.watch()


@scenario()
def clients_cut_from_all(lab):
    """The clients reach no node. The cluster is healthy, so the clients' metrics must raise the alert."""
    lab.hosts.drop(lab.nodes, CLIENTS)
    lab.watch(20, limit=float("inf"))
    lab.expect_critical_alert()


# ---- lossy, narrow and stalled links ----


def lose_packets(lab, hosts, percent):
    lab.hosts.drop(hosts, lab.everyone, f"numgen random mod 100 < {percent}", both=len(hosts) == 1)
    lab.watch(25)


@scenario()
def loss_5(lab):
    """Every link loses 5% of its packets."""
    lose_packets(lab, lab.everyone, 5)


@scenario()
def loss_20_leader(lab):
    """The leader's link loses 20% of its packets."""
    lose_packets(lab, [lab.leader], 20)


@scenario()
def loss_20_follower(lab):
    """A follower's link loses 20% of its packets."""
    lose_packets(lab, lab.followers[:1], 20)


@scenario()
def mtu_leader(lab):
    """The leader's link drops full-sized packets."""
    lab.hosts.drop([lab.leader], lab.everyone, FULL_SIZED)
    lab.watch(25)


@scenario()
def mtu_follower(lab):
    """A follower's link drops full-sized packets."""
    lab.hosts.drop(lab.followers[:1], lab.everyone, FULL_SIZED)
    lab.watch(25)


@scenario()
def mtu_between_nodes(lab):
    """The paths between the leader and the followers drop full-sized packets."""
    lab.hosts.drop([lab.leader], lab.followers, FULL_SIZED)
    lab.watch(25)


@scenario()
def mtu_clients(lab):
    """The paths between the leader and the clients drop full-sized packets."""
    lab.hosts.drop([lab.leader], CLIENTS, FULL_SIZED)
    lab.watch(25)


@scenario()
def firewall_forgets(lab):
    """A firewall forgets all connections. New connections work."""
    lab.hosts.forget_connections(lab.everyone, lab.everyone)
    lab.watch()


@scenario()
def firewall_forgets_clients(lab):
    """A firewall forgets the clients' connections."""
    lab.hosts.forget_connections(lab.nodes, CLIENTS)
    lab.watch()


@scenario()
def idle_link_forgotten(lab):
    """A firewall forgets the idle connection between the followers, and then the leader is killed."""
    lab.hosts.forget_connections(lab.followers, lab.followers)
    lab.signal(lab.leader, signal.SIGKILL)
    lab.watch()


@scenario(has_proxies=True)
def stalled_proxies(lab):
    """The proxies in front of all nodes stop forwarding existing connections, but still acknowledge packets."""
    for node in lab.nodes:
        lab.hosts.processes[f"proxy-{node}"].send_signal(signal.SIGUSR1)
    lab.watch()


@scenario()
def new_ip(lab):
    """Each node in turn vanishes without closing its connections, and returns with a new IP address."""
    for node in (lab.leader, *lab.followers):
        lab.hosts.remove_address(node)
        lab.signal(node, signal.SIGKILL)
        lab.hosts.assign_new_address(node)
        lab.start_node(node)
        wait_until_caught_up(lab, node, 20)
        since = time.monotonic()
        lab.wait_until(lambda since=since: lab.have_clients_worked_since(since), 20, "all clients worked")
    lab.watch()


def wait_until_caught_up(lab, node, seconds):
    index = max(lab.read_metric(each, "applied_index") for each in lab.nodes if each != node)
    lab.wait_until(lambda: lab.read_metric(node, "applied_index") >= index, seconds, f"{node} caught up")


@scenario()
def slow_follower(lab):
    """A follower gets 1 Mbit/s from the other nodes, while a blob of 20 MiB is committed."""
    lab.skips_etcd = True
    lab.hosts.limit(lab.followers[0], lab.nodes, 1)
    lab.run_program("commit_large", "blob", 20)
    lab.watch()


def commit_through_narrow_links(lab, mbit, kind, mebibytes):
    lab.skips_etcd = True
    for node in lab.nodes:
        lab.hosts.limit(node, lab.nodes, mbit)
    lab.run_program("commit_large", kind, mebibytes)
    lab.watch()
    lab.expect(not lab.new_terms, f"one large commit caused {lab.new_terms} new terms")


@scenario()
def narrow_blob(lab):
    """The links between the nodes carry 10 Mbit/s, and a client commits a blob of 16 MiB."""
    commit_through_narrow_links(lab, 10, "blob", 16)


@scenario()
def narrow_record(lab):
    """The links between the nodes carry 100 Mbit/s, and a client commits one record of 40 MiB."""
    commit_through_narrow_links(lab, 100, "record", 40)


# ---- disks ----


@scenario()
def slow_disk_leader(lab):
    """Each sync of the leader takes 0.7 s."""
    lab.set_knob(lab.leader, sync_ms=700)
    lab.wait_until(lambda: lab.find_leader() in lab.followers, 30, "the leader handed over")
    handed_over = time.monotonic()
    time.sleep(5)
    seconds = lab.measure_median_commit(handed_over)
    lab.expect(seconds < 0.35 * lab.time_scale, f"the median commit takes {seconds:.1f} s")
    lab.watch()


@scenario()
def slow_disks_everywhere(lab):
    """Each sync of every node takes 0.3 s. The leader must stay."""
    for node in lab.nodes:
        lab.set_knob(node, sync_ms=300)
    lab.watch(30)
    lab.expect(not lab.new_terms, f"leadership changed {lab.new_terms} times")


@scenario()
def hung_disk_leader(lab):
    """The leader's syncs never return."""
    lab.set_knob(lab.leader, sync_ms=HUNG)
    lab.watch()


@scenario()
def hung_disk_follower(lab):
    """A follower's syncs never return, so the cluster has no spare voter."""
    lab.set_knob(lab.followers[0], sync_ms=HUNG)
    lab.watch(20)
    lab.expect_critical_alert()


@scenario()
def hung_disk_majority(lab):
    """The syncs of both followers never return. Nothing can commit, and a critical alert must fire."""
    for node in lab.followers:
        lab.set_knob(node, sync_ms=HUNG)
    if lab.prometheus:
        lab.wait_until(lambda: "critical" in lab.read_alerts("firing").values(), 140, "a critical alert fired")
        lab.log(f"firing after {time.monotonic() - lab.fault_began:.0f} s: {lab.read_alerts('firing')}")
    lab.watch(limit=None)


@scenario(has_ext4=True)
def frozen_leader(lab):
    """The leader's file system is frozen, as for a volume snapshot."""
    lab.freeze_disk(lab.leader)
    lab.watch()


@scenario()
def failing_disk_leader(lab):
    """The leader's syncs fail."""
    lab.set_knob(lab.leader, sync_errno=errno.EIO)
    lab.expect(lab.hosts.processes[lab.leader].wait(30) == 70, "the node did not exit with status 70")
    lab.watch()


@scenario()
def full_disk_leader(lab):
    """Another program leaves 20 MiB on the leader's disk."""
    lab.skips_etcd = True
    lab.fill_disk(lab.leader, 20 << 20)
    lab.watch()


@scenario()
def full_disk_follower(lab):
    """Another program fills a follower's disk, and a client commits a blob of 30 MiB."""
    lab.skips_etcd = True
    lab.fill_disk(lab.followers[0], 0)
    lab.run_program("commit_large", "blob", 30)
    lab.watch()


# ---- replicas at a distance ----


def measure_load_shares(lab):
    for client in CLIENTS:
        lab.signal(client, signal.SIGSTOP)
    before = {node: lab.read_metric(node, "loads_total") for node in lab.nodes}
    lab.run_program("load_uncached", 3000)
    counts = {node: lab.read_metric(node, "loads_total") - count for node, count in before.items()}
    lab.heal()
    shares = {node: round(count / sum(counts.values()), 3) for node, count in counts.items()}
    lab.log(f"shares of the loads: {shares}")
    return shares


@scenario()
def reads_spread(lab):
    """Loads are spread over three equal nodes."""
    shares = measure_load_shares(lab)
    lab.expect(min(shares.values()) > 0.2, f"the shares of the loads are {shares}")


@scenario(has_far_node=True)
def far_reads(lab):
    """One node is 50 ms away. Loads must move to the other two."""
    share = measure_load_shares(lab)[lab.nodes[-1]]
    lab.expect(share < 0.1, f"the far node serves {share:.0%} of the loads")


@scenario(has_far_node=True)
def far_follower(lab):
    """One node is 50 ms away, and the leader is killed."""
    crash_leader(lab)


# ---- clocks ----


@scenario()
def clock_back(lab):
    """The leader's clock jumps back by five hours."""
    lab.set_knob(lab.leader, clock_seconds=-5 * 3600)
    lab.watch()


@scenario(flags=("--backup=backup", "--pack-days=7", "--backup-keep=7d"))
def clock_forward(lab):
    """The leader's clock jumps ten years ahead for a while. Afterwards, a restore to a time must be right."""
    lab.set_knob(lab.leader, clock_seconds=10 * 365 * 86_400)
    lab.watch()
    moment, events = time.time(), history.read_events(lab.directory)
    committed = sum((each["operation"], each["result"]) == ("write", "ok") for each in events)

    def is_restored():
        """Restore `moment`. The backup job may lag behind, since it waits between retries."""
        shutil.rmtree(lab.directory / "restored", ignore_errors=True)
        status, output = lab.run_command("restore", "backup", "--at", f"{moment:.3f}", "--dir", "restored")
        return not status and "ends before the requested time" not in output

    lab.wait_until(is_restored, 90, "the backup could restore that time")
    _, output = lab.run_command("shell", "embedded:restored", "-c", "print(sum(map(len, root['lists'])) // 2)")
    count = output.split()[-1]
    lab.expect(count.isdigit() and abs(int(count) - committed) < 10, f"restored {count} of {committed} commits")


# ---- five nodes, snapshots and sites ----


@scenario(nodes=5)
def five_two_faults(lab):
    """Of five nodes, the leader's link drops full-sized packets, and a follower's disk hangs."""
    lab.set_knob(lab.followers[0], sync_ms=HUNG)
    lab.hosts.drop([lab.leader], lab.everyone, FULL_SIZED)
    lab.watch(25)


@scenario(nodes=5)
def five_one_reachable(lab):
    """Of five nodes, one follower is killed, and the clients reach only one other follower."""
    lab.signal(lab.followers[0], signal.SIGKILL)
    lab.hosts.drop([lab.leader, *lab.followers[:-1]], CLIENTS)
    lab.watch()


@scenario(nodes=5)
def five_firewall_forgets(lab):
    """A firewall forgets all connections of five nodes."""
    firewall_forgets(lab)


@scenario(flags=("--log-keep-mib=0", "--snapshot-mib-per-second=4"))
def snapshot_forgotten(lab):
    """A firewall forgets all connections while a follower receives a Raft snapshot."""
    node = lab.followers[0]
    lab.signal(node, signal.SIGKILL)
    time.sleep(MIN_RETENTION_SECONDS + 1)  # until the leader no longer retains its log for the follower
    for _ in range(3):
        lab.run_program("commit_large", "blob", 24)
    lab.start_node(node)
    lab.wait_until(lambda: lab.read_metric(node, "snapshot_fetch_done_bytes"), 60, "a snapshot was on its way")
    lab.fault_began = time.monotonic()
    lab.hosts.forget_connections(lab.everyone, lab.everyone)
    # If the leader changes, the follower needs a second snapshot, because the new leader has kept no log.
    wait_until_caught_up(lab, node, 2 * 72 / 4 + 2 * MAX_PAUSE_SECONDS)
    lab.watch()


def expect_site_to_continue(lab):
    """Expect that the secondary site applies more transactions than were on their way."""
    lab.skips_etcd = True
    began, target = time.monotonic(), lab.read_metric(SITE, "applied_transactions_total") + 20
    is_applied = lambda: lab.read_metric(SITE, "applied_transactions_total") > target  # noqa: E731
    lab.wait_until(is_applied, MAX_PAUSE_SECONDS + 2, "the secondary site continued")
    lab.log(f"the secondary site continued within {time.monotonic() - began:.1f} s")


@scenario(has_site=True)
def site_link_forgotten(lab):
    """A firewall forgets the connections of a secondary site."""
    expect_site_to_continue(lab)
    lab.hosts.forget_connections([SITE], lab.nodes)
    expect_site_to_continue(lab)
    lab.watch()


@scenario(has_site=True)
def site_cut_from_leader(lab):
    """A secondary site reaches only one follower of the primary site."""
    expect_site_to_continue(lab)
    lab.hosts.drop([SITE], [lab.leader, lab.followers[0]])
    expect_site_to_continue(lab)
    lab.watch()
