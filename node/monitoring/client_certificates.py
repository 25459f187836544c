"""Metrics of the certificates that connected clients have presented."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from raftstorage.node.rpc.x509 import ClientCertificate


class ClientCertificateCollector(Collector):
    """Exports, for each name, the certificate that expires first. `certificates` is called in the HTTP thread."""

    def __init__(self, certificates: Callable[[], Iterable[ClientCertificate]]) -> None:
        self._certificates = certificates

    def collect(self) -> Iterator[Metric]:
        first = {each.name: each for each in sorted(self._certificates(), key=lambda each: -each.end)}
        for when in ("begin", "expiry"):
            family = GaugeMetricFamily(
                f"raftstorage_node_client_certificate_{when}_timestamp_seconds",
                f"Unix time of the validity {when} of the certificate that expires first, among the connected "
                "clients with this name",
                labels=["client"],
            )
            for name, each in first.items():
                family.add_metric([name], each.begin if when == "begin" else each.end)
            yield family
