"""Threads that place orders over HTTP, and remember what they sent and what was confirmed."""

from __future__ import annotations

import http.client
import itertools
import json
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Self

from tests.support.polling import wait_for

CUSTOMERS = 6
#: The share of failed requests that are not repeated, and of confirmed requests that are.
GIVE_UP_SHARE, DOUBLE_CLICK_SHARE = 0.3, 0.05
MAX_PAUSE_SECONDS = 0.02
RETRY_SECONDS = 0.5


class Customers:
    """Places orders at `address` while the context is open. `sent` maps each order's id to its item."""

    def __init__(self, address: str, seed: int) -> None:
        self.sent: dict[str, str] = {}
        self.confirmed: set[str] = set()
        self.responses: Counter[str] = Counter()
        self._address = address
        self._seed = seed
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._pool = ThreadPoolExecutor(CUSTOMERS)

    def __enter__(self) -> Self:
        self._runs = [self._pool.submit(self._place_orders, customer) for customer in range(CUSTOMERS)]
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._pool.shutdown()
        for run in self._runs:
            run.result()

    def count_responses(self) -> Counter[str]:
        with self._lock:
            return self.responses.copy()

    def wait_for_orders(self, count: int) -> None:
        target = len(self.confirmed) + count
        wait_for(lambda: len(self.confirmed) >= target, f"{count} more orders", 120, interval=0.1)

    def _place_orders(self, customer: int) -> None:
        generator = random.Random(f"{self._seed}-{customer}")
        for number in itertools.count():
            if self._stop.wait(generator.uniform(0, MAX_PAUSE_SECONDS)):
                return
            order_id = f"{generator.getrandbits(64):016x}"
            self.sent[order_id] = f"item {number} of customer {customer}"
            while not self._put(order_id):
                if self._stop.wait(RETRY_SECONDS) or generator.random() < GIVE_UP_SHARE:
                    break
            if order_id in self.confirmed and generator.random() < DOUBLE_CLICK_SHARE:
                self._put(order_id)

    def _put(self, order_id: str) -> bool:
        """Send an order once, and return whether it was confirmed."""
        body = json.dumps({"item": self.sent[order_id]})
        try:
            with closing(http.client.HTTPConnection(self._address, timeout=60)) as connection:
                connection.request("PUT", f"/orders/{order_id}", body, {"Content-Type": "application/json"})
                response = connection.getresponse()
                outcome = f"503 {response.read().decode()}" if response.status == 503 else str(response.status)
        except (OSError, http.client.HTTPException):
            outcome = "no response"
        with self._lock:
            self.responses[outcome] += 1
            if outcome == "204":
                self.confirmed.add(order_id)
        return outcome == "204"
