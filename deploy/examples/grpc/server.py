"""A gRPC server whose clients find new replicas and leave drained ones. See client.py.

weft's HTTP checks do not speak gRPC, so give the service the check `tcp:50051` or `engine`.
"""

import socket
from concurrent.futures import ThreadPoolExecutor

import grpc  # type: ignore[import-not-found, import-untyped, unused-ignore]

# Keep this well below the drain's --timeout, by default 30 s. An open stream still holds the drain.
MAX_CONNECTION_AGE_MS = 10_000


def name(_request: bytes, _context: grpc.ServicerContext) -> bytes:
    return socket.gethostname().encode()


def main() -> None:
    server = grpc.server(
        ThreadPoolExecutor(),
        options=[("grpc.max_connection_age_ms", MAX_CONNECTION_AGE_MS)],
    )
    methods = {"Name": grpc.unary_unary_rpc_method_handler(name)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Api", methods)])

    server.add_insecure_port("0.0.0.0:50051")
    server.start()
    server.wait_for_termination()


if __name__ == "__main__":
    main()
