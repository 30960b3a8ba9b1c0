# docker build --file cluster/containers/Dockerfile --tag crowd .
# docker run --publish 2104:2104 --volume crowd:/var/lib/crowd crowd --upstream http://api:8080 --store /leads
FROM python:3.15-slim AS build
COPY . /src
RUN /src/cluster/install /opt/crowd

FROM python:3.15-slim
COPY --from=build /opt/crowd /opt/crowd
COPY cluster/containers/member /opt/crowd/bin/
RUN useradd --system --uid 2104 --home-dir /var/lib/crowd crowd && install --directory --owner crowd /var/lib/crowd
# Commands find the node and its token without options.
ENV PATH=/opt/crowd/bin:$PATH CROWD_TOKEN_FILE=/var/lib/crowd/crowd-data/token
USER 2104
WORKDIR /var/lib/crowd
VOLUME /var/lib/crowd
EXPOSE 2104 2105 2106
# Not /readyz: a node that is waiting for its peers is healthy, and a restart would not help.
HEALTHCHECK --interval=10s --timeout=5s --start-period=15m \
    CMD ["python", "-c", "from urllib.request import urlopen; urlopen('http://127.0.0.1:2106/livez', timeout=4)"]
# SIGTERM drains requests in flight, then exits.
ENTRYPOINT ["crowd", "run"]
CMD ["--config", "/etc/crowd/node.toml"]
