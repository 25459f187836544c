"""The record of what the clients did and saw, its measurement, and its check against the final database.

Each transaction appends its id to two lists, and moves money between their accounts. Times are `time.monotonic()`
values, which all namespaces share.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Collection, Iterable
from itertools import pairwise
from pathlib import Path

LISTS = 12
BALANCE = 100
#: The client whose reads must follow real time. The others must see their own writes, and never go back.
LINEARIZABLE_CLIENT = "c1"


def checksum(items: Iterable[str]) -> int:
    return zlib.crc32(" ".join(items).encode())


def read_events(directory: Path) -> list[dict]:
    texts = [path.read_text() for path in directory.glob("*.history")]
    return [json.loads(line) for text in texts for line in text.splitlines(True) if line.endswith("\n")]


def select(events: list[dict], operation: str, client: str, begin: float, end: float) -> list[dict]:
    """Return a client's successful operations that ended in a period."""
    wanted = operation, client, "ok"
    return [e for e in events if (e["operation"], e["client"], e["result"]) == wanted and begin < e["end"] < end]


def measure_pause(events: list[dict], operation: str, clients: Collection[str], begin: float, end: float) -> float:
    """Return the longest time in which one of the clients completed no such operation."""
    longest = 0.0
    for client in clients:
        times = [begin, *sorted(each["end"] for each in select(events, operation, client, begin, end)), end]
        longest = max(longest, *(later - earlier for earlier, later in pairwise(times)))
    return longest


def find_anomalies(events: list[dict], final: dict) -> list[str]:
    """Compare what the clients saw with the database's final lists and order of transactions."""
    found = []
    lists: list[list[str]] = [[] for _ in range(LISTS)]
    position: dict[str, int] = {}
    states = [[[0, checksum([])] for _ in range(LISTS)]]
    for name, *changed in final["order"]:
        if name in position:
            found.append(f"{name} was applied twice")
        position[name] = len(states)
        states.append(list(states[-1]))
        for number in map(int, changed):
            lists[number].append(name)
            states[-1][number] = [len(lists[number]), checksum(lists[number])]
    if lists != final["lists"]:
        found.append("the lists differ from the transactions: an update was lost")
    done = []
    for event in events:
        match event["operation"], event["result"]:
            case "write", "ok" if event["id"] not in position:
                found.append(f"the acknowledged commit {event['id']} is lost")
            case "write", "ok":
                done.append({**event, "at": position[event["id"]]})
            case "write", result if result != "unknown" and event.get("id") in position:
                found.append(f"{event['id']} was reported as {result}, but is committed")
            case "count", "ok" if not event["is_next"]:
                found.append(f"a commit of {event['client']} was lost or applied twice: {event}")
            case "read", "ok":
                at = sum(length for length, _ in event["seen"]) // 2
                if (
                    states[at : at + 1] != [event["seen"]]
                    or event["money"] != BALANCE * LISTS
                    or not event["blob"]
                ):
                    found.append(f"a read saw a state that never existed: {event}")
                done.append({**event, "at": at})
    return found + _find_reorderings(done)


def _find_reorderings(events: list[dict]) -> list[str]:
    found = []
    highest = dict.fromkeys((each["client"] for each in events), 0)
    moments = sorted((each[key], key == "end", i) for i, each in enumerate(events) for key in ("begin", "end"))
    for _, has_ended, number in moments:
        event = events[number]
        client, at = event["client"], event["at"]
        is_global = event["operation"] == "write" or client == LINEARIZABLE_CLIENT
        if has_ended:
            highest[client] = max(highest[client], at)
        elif at < (floor := max(highest.values()) if is_global else highest[client]):
            found.append(f"a {event['operation']} of {client} is at {at}, after {floor} had been seen")
    return found
