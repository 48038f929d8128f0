# The Prometheus of `cluster build`. Unlike Debian's, it can discover targets in Kubernetes.
FROM scratch
COPY prometheus /prometheus
USER 65534:65534
ENTRYPOINT ["/prometheus"]
