# From the repository's root: docker build -f examples/deploy/Dockerfile -t shardraft:local .

# The full image has the C compiler that the compiled build needs.
FROM python:3.11-bookworm AS build
ENV SHARDRAFT_REQUIRE_COMPILED=1
COPY . /src
RUN python3 -m venv /opt/shardraft && /opt/shardraft/bin/pip install --no-cache-dir /src

FROM python:3.11-slim-bookworm
COPY --from=build /opt/shardraft /opt/shardraft
RUN install -d -o 10001 -g 10001 /var/lib/shardraft
ENV PATH=/opt/shardraft/bin:$PATH
# A subdirectory, because the root of a volume may contain lost+found.
ENV SHARDRAFT_HOST_DATA_DIR=/var/lib/shardraft/data
ENV SHARDRAFT_HOST_LISTEN=0.0.0.0:7400
# Each further process uses one more core, and the next port.
ENV SHARDRAFT_HOST_PROCESSES=1
ENV SHARDRAFT_LEARNER_DATA_DIR=/var/lib/shardraft/data
ENV SHARDRAFT_LEARNER_LISTEN=0.0.0.0:7400
USER 10001:10001
VOLUME /var/lib/shardraft
EXPOSE 7400 7480
ENTRYPOINT ["/opt/shardraft/bin/shardraft"]
CMD ["host"]
