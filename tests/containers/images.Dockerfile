# Stand-ins for the images in docker-compose.yml and Dockerfile, for use without a registry. All are
# based on `machine`, which is Debian 13 with the services installed, and are configured like the
# official ones.

FROM machine AS kafka
COPY --from=kafka-jars . /opt/kafka/libs
COPY --chmod=755 <<'SH' /etc/kafka/docker/run
#!/bin/bash
# The variable KAFKA_A_B sets the property a.b. A double underscore becomes a single one.
set -e
config=/opt/kafka/config/server.properties
while IFS='=' read -r -d '' name value; do
    case $name in
    KAFKA_HEAP_OPTS | KAFKA_OPTS | KAFKA_JVM_*) ;;
    KAFKA_*)
        key=$(sed 's/^KAFKA_//; s/__/\x01/g; s/_/./g; s/\x01/_/g' <<<"$name")
        echo "${key,,}=$value" ;;
    esac
done < <(env -0) >"$config"
export CLASSPATH='/opt/kafka/libs/*'
java -Xshare:auto -XX:TieredStopAtLevel=1 kafka.tools.StorageTool format --cluster-id="$CLUSTER_ID" --ignore-formatted -c "$config"
defaults="-server -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35"
exec java ${KAFKA_HEAP_OPTS:--Xmx1G -Xms1G} \
    ${KAFKA_JVM_PERFORMANCE_OPTS:-$defaults -XX:+ExplicitGCInvokesConcurrent} \
    -Dlog4j2.configurationFile=/opt/kafka/config/log4j2.yaml kafka.Kafka "$config"
SH
COPY --chmod=644 <<'YAML' /opt/kafka/config/log4j2.yaml
Configuration:
  Appenders:
    Console: {name: out, PatternLayout: {pattern: "[%d] %p %m (%c)%n"}}
  Loggers:
    Root: {level: info, AppenderRef: {ref: out}}
YAML
RUN useradd -u 1000 appuser && install -d -o appuser /var/lib/kafka/data && chown -R appuser /opt/kafka/config
USER appuser
VOLUME /var/lib/kafka/data
CMD ["/etc/kafka/docker/run"]

FROM machine AS redis
RUN install -d -o redis /data
USER redis
VOLUME /data
WORKDIR /data
ENTRYPOINT ["sh", "-c", "exec \"$@\" --protected-mode no", "sh"]
CMD ["redis-server"]

FROM machine AS haproxy
RUN mkdir -p /usr/local/etc/haproxy
USER haproxy
STOPSIGNAL SIGUSR1
CMD ["haproxy", "-W", "-db", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]

FROM machine AS prometheus
RUN install -d -o nobody /prometheus
USER nobody
VOLUME /prometheus
ENTRYPOINT ["prometheus", "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]

# Debian has no Grafana. The test runs the queries of the dashboard itself.
FROM machine AS grafana
CMD ["sleep", "infinity"]

# `cargo build` takes a quarter of an hour here. This stub installs a prebuilt binary instead.
FROM machine AS rust
COPY --from=program --chmod=755 sluice /usr/local/bin/prebuilt-sluice
COPY --chmod=755 <<'SH' /usr/local/bin/cargo
#!/bin/sh
set -e
[ "$*" = "build --profile dist --locked --features kafka-tls,databases" ]
[ ! -e target/dist/sluice ] || echo "reusing the compiled dependencies"
install -D /usr/local/bin/prebuilt-sluice target/dist/sluice
SH
