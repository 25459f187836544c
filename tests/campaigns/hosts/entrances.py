"""The ways into a cluster: a list of addresses, HAProxy, nginx, and one host name with several addresses.

Each way has a host for its callers. Only the callers of the list reach the members at their advertised addresses,
so all others need relays. HAProxy passes TCP through. nginx ends TLS and forwards gRPC calls, so that it answers
each step of connecting for a backend that hangs.
"""

from __future__ import annotations

from collections.abc import Sequence

from tests.campaigns.hosts.network import Hosts

LIST, HAPROXY, NGINX, NAME = WAYS = "list", "haproxy", "nginx", "name"
BALANCERS = HAPROXY, NGINX
#: The host of each way's clients and commands.
CALLERS = {way: f"to-{way}" for way in WAYS}

_HAPROXY_SETTINGS = """
defaults
    mode tcp
    timeout connect 5s
    timeout client 60s
    timeout server 60s
listen nodes
    bind :{port}
    balance roundrobin
    {servers}
"""
_NGINX_SETTINGS = """
daemon off;
master_process off;
pid nginx.pid;
events {{ worker_connections 4000; }}
http {{
    access_log off;
    {temporary_paths}
    upstream nodes {{ {servers} }}
    server {{
        listen {port} ssl http2;
        ssl_certificate certs/nginx/tls.crt;
        ssl_certificate_key certs/nginx/tls.key;
        grpc_ssl_certificate certs/admin/tls.crt;
        grpc_ssl_certificate_key certs/admin/tls.key;
        client_max_body_size 0;
        location / {{ grpc_pass grpcs://nodes; }}
    }}
}}
"""


class Entrances:
    """Sets up the ways to the `nodes`. `addresses` has what the callers of each way are given."""

    def __init__(self, hosts: Hosts, nodes: Sequence[str], port: int) -> None:
        self._hosts, self._nodes, self._port = hosts, nodes, port
        self.addresses = {way: f"{way}:{port}" for way in WAYS} | {LIST: ",".join(f"{n}:{port}" for n in nodes)}

    def create(self, balancers: Sequence[str]) -> None:
        hosts = self._hosts
        hosts.replace_names(CALLERS[NAME], [(NAME, node) for node in self._nodes])
        for node in self._nodes:  # unlike a filter rule, a route outlasts `heal`
            for way in BALANCERS:
                hosts.shell(node, f"ip route add blackhole {hosts.ip[CALLERS[way]]}")
        backends = [f"{hosts.ip[node]}:{self._port}" for node in self._nodes]
        servers = "\n    ".join(f"server n{number} {each} check" for number, each in enumerate(backends, 1))
        (hosts.directory / "haproxy.cfg").write_text(_HAPROXY_SETTINGS.format(port=self._port, servers=servers))
        kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
        settings = _NGINX_SETTINGS.format(
            port=self._port,
            servers=" ".join(f"server {each};" for each in backends),
            temporary_paths=" ".join(f"{kind}_temp_path nginx-{kind};" for kind in kinds),
        )
        (hosts.directory / "nginx.conf").write_text(settings)
        for way in balancers:
            self.start_balancer(way)

    def start_balancer(self, way: str) -> None:
        arguments = {
            HAPROXY: ("-db", "-f", "haproxy.cfg"),
            NGINX: ("-e", "stderr", "-p", self._hosts.directory, "-c", "nginx.conf"),
        }
        self._hosts.spawn(way, way, way, *arguments[way])
