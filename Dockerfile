# The container image: Debian with the package of scripts/package. docs/guides/installing.md shows how to build and run it.

FROM docker.io/library/rust:1-bookworm AS build
WORKDIR /source
COPY . .
# Shown by `warren --version`.
ARG WARREN_COMMIT
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/root/.cache/warren \
    scripts/package /packages

FROM docker.io/library/debian:bookworm-slim
# The user has a fixed ID, so that volumes stay readable by later images.
RUN --mount=from=build,source=/packages,target=/packages \
    useradd --uid 5672 --home-dir /var/lib/warren warren \
    && apt-get update \
    && apt-get install -y /packages/*.deb \
    && rm -rf /var/lib/apt/lists/*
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
