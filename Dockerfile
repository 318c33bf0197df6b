# `docker build -t sluice --build-arg SLUICE_COMMIT=$(git rev-parse --short=8 HEAD) .`

FROM rust:1.100.1-bookworm AS build
WORKDIR /src
COPY . .
# Optional, for `sluice --version`.
ARG SLUICE_COMMIT
# The cache keeps the compiled dependencies. Cargo detects changes by timestamp, and the cache may come from
# another checkout, so `touch` forces it to rebuild this repository's crates.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    find . -path ./target -prune -o -type f -exec touch {} + \
    && cargo build --profile dist --locked --features kafka-tls,databases \
    && strip -o /sluice target/dist/sluice
RUN config/package/image-files /sluice / /image

# config/package/build also uses this stage, with the program that ships.
FROM scratch
COPY --from=build /image /
USER 10001:10001
# The volume is the only writable folder.
ENV STORAGE_EMBEDDED_PATH=/data TMPDIR=/data
VOLUME /data
# MQTT over TCP, TLS, WebSocket and WebSocket over TLS; HTTP for the REST API, health and metrics
EXPOSE 1883 8883 8084 8085 8083
HEALTHCHECK --interval=5s --timeout=3s --start-period=5m CMD ["sluice", "health"]
ENTRYPOINT ["sluice"]
