# `docker build -t sluice .`

FROM rust:1.95.0-bookworm AS build
WORKDIR /src
COPY . .
# The cache keeps the compiled dependencies. Cargo detects changes by timestamp, and the cache may come from
# another checkout, so `touch` forces it to rebuild this repository's crates.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    find . -path ./target -prune -o -type f -exec touch {} + \
    && cargo build --profile dist --locked --features kafka-tls,databases \
    && install -D target/dist/sluice /image/usr/local/bin/sluice
# The image contains the binary, the libraries that it needs, and the CA certificates. Any user
# can write to /data, because OpenShift chooses the user.
RUN strip /image/usr/local/bin/sluice \
    && ldd /image/usr/local/bin/sluice | grep -o '/lib[^ ]*' | xargs cp --parents -L -t /image \
    && install -D -m 644 /etc/ssl/certs/ca-certificates.crt -t /image/etc/ssl/certs \
    && install -d -m 1777 /image/data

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
