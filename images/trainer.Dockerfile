# The image of workers and servers: Python, PyTorch, Paceline and its examples. Build it from the repository's root.
ARG BASE_IMAGE=docker.io/library/python:3.15-slim
FROM ${BASE_IMAGE}

ARG VERSION=0.7.0
LABEL org.opencontainers.image.title="paceline-trainer" \
      org.opencontainers.image.description="PyTorch with Paceline: workers and parameter servers" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.licenses="Apache-2.0"

# torch.compile needs a C++ compiler. Without the RDMA libraries, NCCL silently uses TCP instead of InfiniBand or RoCE.
# pip needs git for `git+https` requirements. Packages that the base image has are kept,
# since NGC's RDMA libraries are its own builds.
ARG SYSTEM_PACKAGES="g++ git libibverbs1 ibverbs-providers librdmacm1"
USER 0:0
RUN missing=$(for name in $SYSTEM_PACKAGES; do dpkg -s "$name" >/dev/null 2>&1 || echo "$name"; done) \
 && if [ -n "$missing" ]; then \
      apt-get update && apt-get install -y --no-install-recommends $missing && rm -rf /var/lib/apt/lists/*; \
    fi

# Some libraries need a user name. The user owns the environment, so that derived images can add packages. The home
# folder is writable for everyone, because OpenShift and `runAsUser` choose another user.
RUN { getent passwd 1000 >/dev/null || echo 'paceline:x:1000:1000::/workspace:/bin/sh' >> /etc/passwd; } \
 && { getent group 1000 >/dev/null || echo 'paceline:x:1000:' >> /etc/group; } \
 && mkdir -p /workspace /opt/paceline && chown 1000:1000 /workspace /opt/paceline && chmod 1777 /workspace
USER 1000:1000
WORKDIR /workspace
# GKE mounts the driver in /usr/local/nvidia, and leaves the search paths to the image.
ENV HOME=/workspace USER=paceline PYTHONUNBUFFERED=1 \
    PATH=/opt/paceline/bin:$PATH:/usr/local/nvidia/bin \
    LD_LIBRARY_PATH=${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}/usr/local/nvidia/lib:/usr/local/nvidia/lib64

# PyTorch has its own 5 GB layer, which stays cached when Paceline changes. A base image's own PyTorch is used instead.
# For a much smaller CPU-only image, or for an older driver:
#   --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cpu
#   --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cu126 --build-arg TORCH_VERSION=2.8.0
ARG TORCH_INDEX=
ARG TORCH_VERSION=
COPY --chown=1000:1000 images/create-environment .ci/constraints.txt /tmp/environment/
RUN sh /tmp/environment/create-environment /opt/paceline /tmp/environment/constraints.txt && rm -r /tmp/environment
COPY --chown=1000:1000 pyproject.toml README.md LICENSE /tmp/paceline/
COPY --chown=1000:1000 trainer /tmp/paceline/trainer
COPY --chown=1000:1000 operator /tmp/paceline/operator
RUN pip install --no-cache-dir --constraint /opt/paceline/constraints.txt "/tmp/paceline[trainer,examples]" \
 && rm -r /tmp/paceline

ENTRYPOINT ["python", "-P", "-m", "paceline.entrypoint"]
CMD ["python", "-m", "paceline.examples.digits"]
