# Build from the repository's root: docker build --file deploy/Dockerfile --tag flotilla:0.3.0 .

FROM node:26-bookworm-slim AS page
WORKDIR /source/src/console
COPY src/console .
COPY src/node/proto/admin.proto ../node/proto/
RUN npm ci && npm run build

FROM rust:1.100-bookworm AS program
RUN apt-get update && apt-get install --yes --no-install-recommends cmake
WORKDIR /source
COPY . .
COPY --from=page /source/src/console/dist src/console/dist
COPY --from=page /source/src/console/node_modules src/console/node_modules
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/source/target \
    cargo build --locked --release --package flotilla-cli --bin flotilla \
    && strip --strip-all -o /flotilla target/release/flotilla \
    && cargo fetch --locked && tests/licenses.sh >/THIRD-PARTY-LICENSES

FROM debian:bookworm-slim
# Webhooks over HTTPS need the CA certificates. Health checks and scripts for LiveKit's image expect BusyBox.
# Any user may create its private data directory in the volume.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends busybox ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && for name in $(busybox --list); do command -v "$name" >/dev/null || ln -s /bin/busybox "/bin/$name"; done \
    && ln -s /usr/bin/flotilla /livekit-server && ln -s flotilla /usr/bin/livekit-server \
    && useradd --uid 10001 --user-group --no-create-home --shell /usr/sbin/nologin flotilla \
    && install --directory --mode 1777 /var/lib/flotilla
COPY --from=program /flotilla /usr/bin/flotilla
COPY --from=program /THIRD-PARTY-LICENSES /usr/share/doc/flotilla/THIRD-PARTY-LICENSES
# As LiveKit's, this image starts as root in `/`. A node reads its files, opens its ports, and changes to this user.
ENV FLOTILLA_UID=10001 FLOTILLA_HOME=/var/lib/flotilla
VOLUME /var/lib/flotilla
EXPOSE 7880/tcp 7881/tcp 7882/udp
ENTRYPOINT ["flotilla"]
