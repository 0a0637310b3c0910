# The image of cpkit's operator. From a checkout of cpkit:
#   podman build --tag registry.example.org/cpkit:0.1 .
# BASE is any Debian or Ubuntu with Python 3.11 or newer. To install without a package index, build in a directory of wheels
# with PACKAGE=cpkit, PIP_NO_INDEX=1 and PIP_FIND_LINKS=/tmp/cpkit.
ARG BASE=docker.io/library/python:3.13-slim-bookworm
FROM ${BASE}
RUN command -v ssh || { apt-get update && apt-get install --yes --no-install-recommends openssh-client && rm -rf /var/lib/apt/lists/*; }
RUN useradd --uid 65532 --home-dir /var/lib/cpkit --shell /usr/sbin/nologin cpkit
ARG PACKAGE=/tmp/cpkit
ARG PIP_NO_INDEX
ARG PIP_FIND_LINKS
RUN --mount=type=bind,target=/tmp/cpkit,rw \
    python3 -m venv /opt/cpkit && /opt/cpkit/bin/pip install --no-cache-dir "${PACKAGE}[operator,s3]"
ENV PATH=/opt/cpkit/bin:/usr/bin:/bin HOME=/var/lib/cpkit
USER 65532:65532
ENTRYPOINT ["cpkit", "operator", "run"]
