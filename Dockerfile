# The container images: Debian with the package of scripts/package. docs/guides/containers.md shows how to run them.
#
#   docker build -t warren .
#   docker build -t warren:rabbitmq --target rabbitmq .

FROM docker.io/library/rust:1.100.1-bookworm AS build
WORKDIR /source
COPY . .
# Shown by `warren --version`.
ARG WARREN_COMMIT
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/root/.cache/warren \
    scripts/package /packages

# A release replaces this stage with the packages that it has tested: --build-context packages=DIR
FROM scratch AS packages
COPY --from=build /packages /

FROM docker.io/library/debian:bookworm-slim AS installed
# The user has a fixed ID, so that volumes stay readable by later images.
RUN --mount=from=packages,target=/packages \
    useradd --uid 5672 --home-dir /var/lib/warren warren \
    && apt-get update \
    && apt-get install -y /packages/*.deb \
    && rm -rf /var/lib/apt/lists/*
# A published port does not reach the loopback address of its container.
ENV WARREN_DEMO_HOST=0.0.0.0

# Replaces RabbitMQ's image. It starts as root; rabbitmq-server then continues as the user 999, as in that image.
FROM installed AS rabbitmq
LABEL org.opencontainers.image.title="Warren" \
      org.opencontainers.image.description="Warren, an AMQP 0-9-1 broker that accepts the settings and commands of RabbitMQ's image. It is not RabbitMQ."
RUN groupadd --system --gid 999 rabbitmq \
    && useradd --system --uid 999 --gid rabbitmq --home-dir /var/lib/rabbitmq rabbitmq \
    && install -d -o rabbitmq -g rabbitmq -m 1777 /var/lib/rabbitmq /var/log/rabbitmq /etc/rabbitmq /etc/rabbitmq/conf.d \
    && mkdir -p /opt/rabbitmq/plugins && ln -s /opt/rabbitmq/plugins /plugins \
    && for name in rabbitmq-server rabbitmqctl rabbitmq-diagnostics rabbitmq-queues rabbitmq-upgrade rabbitmq-plugins; do \
           ln -s /usr/bin/warren "/usr/local/bin/$name"; \
       done
# Many Dockerfiles download the plugin for delayed messages to this place. It is built in, so the file is not used.
ENV RABBITMQ_HOME=/opt/rabbitmq
COPY --chmod=755 deploy/container/docker-entrypoint.sh /usr/local/bin/
VOLUME /var/lib/rabbitmq
EXPOSE 5672 5671 15672 15671 15692
HEALTHCHECK --interval=5s --timeout=5s --start-period=60s --retries=3 CMD ["rabbitmq-diagnostics", "-q", "ping"]
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["rabbitmq-server"]

# The last target is the one that is built without --target.
FROM installed AS warren
USER 5672
WORKDIR /var/lib/warren
VOLUME /var/lib/warren
EXPOSE 5672 5671 15672 15671 15692
STOPSIGNAL SIGTERM
# Healthy when recovery is complete. The image contains no HTTP client.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s --retries=3 \
    CMD ["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/15672 && echo -e 'GET /readyz HTTP/1.0\r\n\r' >&3 && grep -q '^HTTP/1.[01] 200' <&3"]
ENTRYPOINT ["/usr/bin/warren"]
CMD ["server", "--config", "/etc/warren/warren.toml"]
