# Runs `make demo` without Debian or Rust on the host. From the repository's root:
#
#   docker build -t weft-demo -f testbed/demo/Dockerfile .
#   docker run --rm --privileged --network none weft-demo

FROM docker.io/library/rust:1.100.1-slim-bookworm
WORKDIR /weft

# Install the packages first, so that a change to the source keeps this layer.
COPY deploy/deps.sh deploy/
RUN deploy/deps.sh demo

COPY . .
RUN make build

CMD ["sh", "-ec", "testbed/demo/demo-check; target/debug/weft-testbed demo"]
