# From the repository's root: docker build -f examples/deploy/Dockerfile -t shardraft:local .
# See docs/deploy/docker.md.

# The full image has the C compiler that the compiled build needs.
FROM python:3.11-bookworm AS build
# --build-arg COMPILED=0 builds much sooner, and gives a slower store in plain Python.
ARG COMPILED=1
COPY . /src
RUN export SHARDRAFT_REQUIRE_COMPILED=$COMPILED SHARDRAFT_PLAIN=$((1 - COMPILED)) && \
    python3 -m venv /opt/shardraft && /opt/shardraft/bin/pip install --no-cache-dir /src

FROM python:3.11-slim-bookworm
COPY --from=build /opt/shardraft /opt/shardraft
# The base image has no bytecode, and a container cannot write any, so each start would compile every module again.
RUN python3 -m compileall -q -f -x '/(tests?|pip|setuptools)/' --invalidation-mode unchecked-hash \
    /opt/shardraft/lib "$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
# Any user may create the data directory here. Only that user can then read it.
RUN install -d -o 10001 -g 0 -m 1777 /var/lib/shardraft
ENV PATH=/opt/shardraft/bin:$PATH
ENV HOME=/var/lib/shardraft
# If /tmp is read-only, Python puts temporary files into the working directory.
WORKDIR /var/lib/shardraft
# Unlike SHARDRAFT_ENDPOINT, this does not override the endpoints in a client's directory.
ENV SHARDRAFT_DEFAULT_ENDPOINT=127.0.0.1:7400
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
# Process 1 would lose a stop signal that arrives while Python starts. A blocked signal waits until shardraft handles it.
ENTRYPOINT ["/usr/bin/env", "--block-signal=TERM,INT", "/opt/shardraft/bin/shardraft"]
CMD ["host"]
