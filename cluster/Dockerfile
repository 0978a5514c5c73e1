# Container image for lockring nodes and the command-line tool. To build the image, run this command
# in the root of the repository:
#
#   docker build --tag lockring --file cluster/Dockerfile .
#
# Configure a node with environment variables (see `lockring serve --help`), or set LOCKRING_CONFIG
# to the path of a configuration file.

# This stage contains everything except the lockring binaries. For a release, `cluster/package` adds
# the binaries that `cluster/build` has compiled.
FROM debian:bookworm-slim AS node
ENV LOCKRING_DATA_DIR=/var/lib/lockring \
    LOCKRING_API_LISTEN=0.0.0.0:7420 \
    LOCKRING_PEER_LISTEN=0.0.0.0:7421
# A new volume inherits the ownership of this directory.
RUN install --directory --owner=10001 --group=10001 --mode=700 /var/lib/lockring
# The admin pod of the Helm chart needs kubectl.
COPY --from=registry.k8s.io/kubectl:v1.34.3 /bin/kubectl /usr/local/bin/
VOLUME /var/lib/lockring
USER 10001:10001
EXPOSE 7420 7421
ENTRYPOINT ["lockring"]
CMD ["serve"]

FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked -p lockring && cargo build --release --locked -p jepsen-lite

FROM node
COPY --from=build /src/target/release/lockring /src/target/release/jepsen-lite /usr/local/bin/
