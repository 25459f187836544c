"""Runs TCP proxies on one host of the lab: `python -m tests.campaigns.hosts.proxy PORT=TARGET...`.

After SIGUSR1, the existing connections still acknowledge what they receive, but forward nothing. New connections
work.
"""

from __future__ import annotations

import asyncio
import signal
import sys

from tests.support.proxy import Proxy


async def main() -> None:
    proxies = [
        Proxy(target, int(port), "0.0.0.0", stall_mode="black hole")  # noqa: S104 - a test host
        for port, target in (each.split("=") for each in sys.argv[1:])
    ]
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, lambda: [each.stall() for each in proxies])
    for proxy in proxies:
        await proxy.start()
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
