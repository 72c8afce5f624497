# Build from the repository's root: docker build --file deploy/Dockerfile --tag flotilla:0.1.0 .

FROM node:22-bookworm-slim AS page
WORKDIR /source/src/console
COPY src/console .
COPY src/node/proto/admin.proto ../node/proto/
RUN npm ci && npm run build

FROM rust:1.95-bookworm AS program
WORKDIR /source
COPY . .
COPY --from=page /source/src/console/dist src/console/dist
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/source/target \
    cargo build --locked --release --package flotilla-cli --bin flotilla \
    && strip --strip-all -o /flotilla target/release/flotilla

FROM debian:bookworm-slim
# Webhooks over HTTPS need the CA certificates.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --no-create-home --shell /usr/sbin/nologin flotilla \
    && install --directory --owner flotilla --group flotilla --mode 700 /var/lib/flotilla
COPY --from=program /flotilla /usr/bin/flotilla
# Kubernetes can verify `runAsNonRoot` only for a numeric user.
USER 10001:10001
# The default `cluster.data_dir` is relative, so it is inside the volume.
WORKDIR /var/lib/flotilla
VOLUME /var/lib/flotilla
EXPOSE 7880/tcp 7881/tcp 7882-7945/udp 7890/tcp
ENTRYPOINT ["flotilla"]
CMD ["start", "--config", "/etc/flotilla/flotilla.yaml"]
