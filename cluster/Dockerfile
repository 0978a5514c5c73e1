# Image of a lockring node, and of the command line. Run in the root of the repository:
#
#   docker build --tag lockring --file cluster/Dockerfile .
#
# Settings are variables (see `lockring serve --help`), or a file that LOCKRING_CONFIG names.

# Everything but the programs. A release adds those that `cluster/build` has compiled.
FROM debian:bookworm-slim AS node
ENV LOCKRING_DATA_DIR=/var/lib/lockring \
    LOCKRING_API_LISTEN=0.0.0.0:7420 \
    LOCKRING_PEER_LISTEN=0.0.0.0:7421
# A new volume gets the owner of this directory.
RUN install --directory --owner=10001 --group=10001 --mode=700 /var/lib/lockring
# For the admin pod of the Helm chart.
COPY --from=registry.k8s.io/kubectl:v1.34.3 /bin/kubectl /usr/local/bin/
VOLUME /var/lib/lockring
USER 10001:10001
EXPOSE 7420 7421
ENTRYPOINT ["lockring"]
CMD ["serve"]

FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked -p lockring && cargo build --release --locked -p jepsen-lite

FROM node
COPY --from=build /src/target/release/lockring /src/target/release/jepsen-lite /usr/local/bin/
