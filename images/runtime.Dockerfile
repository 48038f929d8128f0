# The image from which pods copy Paceline, and which a Command job's coordinator runs. No PyTorch.
# Build it from the repository's root.
ARG BASE_IMAGE=docker.io/library/python:3.15-slim
FROM ${BASE_IMAGE} AS build
# The versions of Python that users' images may have, separated by spaces. Default: all that Paceline supports.
ARG PYTHONS=
RUN command -v cc || { apt-get update -qq && apt-get install -y -qq --no-install-recommends gcc libc6-dev; }
COPY pyproject.toml /tmp/paceline/
COPY .ci/constraints.txt /tmp/paceline/.ci/
COPY images/runtime /tmp/paceline/images/runtime
COPY trainer /tmp/paceline/trainer
WORKDIR /tmp/paceline
RUN python3 -m venv /tmp/venv \
 && /tmp/venv/bin/pip install --no-cache-dir --constraint .ci/constraints.txt packaging \
 && /tmp/venv/bin/python -m images.runtime.build /tmp/opt $PYTHONS \
 && chmod -R a+rX /tmp/opt

FROM ${BASE_IMAGE}
ARG VERSION=0.7.0
LABEL org.opencontainers.image.title="paceline-runtime" \
      org.opencontainers.image.description="Paceline and its dependencies, for pods with any PyTorch image" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=build /tmp/opt /opt
USER 1000:1000
