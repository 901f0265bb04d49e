"""A gRPC client that balances its calls over all replicas of the service `api`.

A channel sends all calls over one long-lived connection, so through a VIP they would all reach one
replica. `tasks.api` resolves to every ready replica instead. The client resolves it again only when
a connection closes, so the server must limit the age of connections, as server.py does.
"""

import time

import grpc  # type: ignore[import-not-found, import-untyped, unused-ignore]


def main() -> None:
    channel = grpc.insecure_channel(
        "dns:///tasks.api:50051",
        options=[
            ("grpc.lb_policy_name", "round_robin"),
            ("grpc.dns_min_time_between_resolutions_ms", 1000),
        ],
    )
    replica_name = channel.unary_unary("/Api/Name")

    while True:
        print(replica_name(b"", timeout=30).decode(), flush=True)
        time.sleep(0.1)


if __name__ == "__main__":
    main()
