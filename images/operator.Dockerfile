# The operator's image: Python and Kubernetes clients, no PyTorch. Build it from the repository's root.
ARG BASE_IMAGE=docker.io/library/python:3.15-slim
FROM ${BASE_IMAGE} AS build
COPY pyproject.toml README.md LICENSE .ci/constraints.txt /tmp/paceline/
COPY trainer /tmp/paceline/trainer
COPY operator /tmp/paceline/operator
WORKDIR /tmp/paceline
# Only the extra's packages are installed. The client's would add 25 MB that the operator never imports.
RUN python3 -m venv /tmp/venv \
 && python3 -P -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["project"]["optional-dependencies"]["operator"], sep="\n")' \
      <pyproject.toml >requirements.txt \
 && /tmp/venv/bin/pip install --no-cache-dir --no-compile --target /opt/paceline --no-deps . \
 && /tmp/venv/bin/pip install --no-cache-dir --no-compile --target /opt/paceline \
      --constraint constraints.txt --requirement requirements.txt \
 && rm -r /opt/paceline/kubernetes/client/api # 17 MB of synchronous client; the operator uses the async one

FROM ${BASE_IMAGE}
ARG VERSION=0.7.0
LABEL org.opencontainers.image.title="paceline-operator" \
      org.opencontainers.image.description="Runs DistributedTrainings on Kubernetes" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=build /opt/paceline /opt/paceline
ENV PYTHONPATH=/opt/paceline PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
USER 1000:1000
ENTRYPOINT ["python3", "-P", "-m", "paceline_operator"]
