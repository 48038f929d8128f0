# All chart values. values.schema.json validates them.

image:
  # Registry and path of Paceline's images, for example registry.example.com/team. The default is what `make images` builds.
  registry: localhost/paceline
  # The operator's image, without a tag. Default: `image.registry` followed by /operator.
  repository: ""
  # The operator's tag. Default: the chart's appVersion.
  tag: ""
  # The operator's digest, such as sha256:0123..., which takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
# Pull secrets for the operator and the `helm test` training.
imagePullSecrets: []

runtime: # docs/own-image.md
  # The image from which pods copy Paceline. Default: `image.registry` followed by /runtime:APPVERSION.
  image: ""
  # Default: `image.pullPolicy`.
  pullPolicy: ""
  # Its pull secrets, which must exist in each training's namespace. Default: `imagePullSecrets`.
  imagePullSecrets: null

# Refuse a Command job whose image would run as root, unless its template asks for that. See docs/security.md.
refuseRootImages: false

record: # docs/record.md
  # Where trainings without storage of their own keep logs and incidents, such as s3://BUCKET/PREFIX. Each namespace has
  # a subfolder, to which its pods need access. Empty: nowhere.
  to: ""
  # Whether records hold the output, unless a training says otherwise.
  logs: true

trainer:
  # Used by `helm test` only: trainings name their own images. Default: `image.registry` followed by
  # /trainer:APPVERSION.
  image: ""

crds:
  # Install the CustomResourceDefinition with the chart, so that upgrades update it.
  enabled: true
  # Keep the CRD, and so all trainings, on uninstall, and the roles with which their owners can delete them.
  keep: true
  # Reject reserved names in a training's pod templates and changes to the templates, which the CRD alone cannot do.
  # Also keep a pod that has succeeded until the operator has recorded that.
  admissionPolicy: true

rbac:
  create: true
  # Cluster: watch all namespaces. Namespace: only the release's, with a Role instead of a ClusterRole.
  scope: Cluster
  # Let the standard view, edit and admin roles use trainings. Default: true with `create` and the scope Cluster.
  aggregateRoles: null

serviceAccount:
  create: true
  # Default: the release's full name.
  name: ""
  annotations: {}

# Use more than one for high availability: one leads, the others are on standby.
replicas: 1
resources:
  requests: {cpu: 100m, memory: 192Mi}
  limits: {memory: 512Mi}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
# Can override prometheus.io/scrape and prometheus.io/port, used for annotation-based discovery.
podAnnotations: {}
podLabels: {}
# Labels for the chart's objects, except the CRD.
commonLabels: {}
# On OpenShift, which assigns the user, set runAsUser and runAsGroup to null.
podSecurityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
# The security context of the operator's container.
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
# Additions to the operator's pod, such as a proxy's address and CA certificate.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

operator:
  # text, or json for one object per line.
  logFormat: text
  # Seconds between polls of a training's progress.
  pollSeconds: 5
  # Seconds past its grace period before a pod that does not end is force-deleted.
  forceDeleteSeconds: 60

nodeHealth: # docs/fault-tolerance.md#nodes
  # Let the operator read Nodes, so that restarts leave those with the marks below. It needs `rbac.scope: Cluster`.
  enabled: true
  # Conditions that mean broken hardware if they are True, from NVSentinel and node-problem-detector.
  badIfTrue: [GpuXidError, GpuMemWatch, GpuNvlinkWatch, GpuPcieWatch, GpuInforomWatch, GpuDriverWatch, SysLogsXIDError,
    SysLogsSXIDError, SysLogsGPUFallenOff, GpuSmWatch, GpuAllWatch, GpuNvswitchFatalWatch, NVHVXIDError,
    NVHVGpuMemWatch, NVHVGpuNvlinkWatch, NVHVGpuPcieWatch, NVHVGpuInforomWatch, NVHVGpuDriverWatch, NVHVGpuAllWatch,
    KernelDeadlock, ReadonlyFilesystem, XfsShutdown]
  # Conditions that mean broken hardware if they are False, from EKS's node monitoring agent.
  badIfFalse: [AcceleratedHardwareReady, KernelReady, NetworkingReady, StorageReady]
  # Keys of taints that mean broken hardware, from NVSentinel's integration guide.
  taints: [nvidia.com/gpu-error, nvidia.com/gpu-xid-error, nvidia.com/gpu-nvlink-error, nvidia.com/syslog-xid-error]

metrics:
  # NetworkPolicyPeers that may scrape the operator and the training pods. For example
  # - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  from: []

monitoring: # docs/monitoring.md
  # URL of your copy of the docs folder, for the links in alerts and dashboards. Empty: they are paths in the
  # repository.
  docsUrl: ""
  # Objects for the Prometheus Operator, whose CRDs must be installed. Its Prometheus usually selects objects by label:
  # kube-prometheus-stack requires `release`, set to its own release name.
  podMonitor:
    # Scrape the pods of trainings.
    enabled: false
    labels: {}
    # For example 30s. Empty: the Prometheus default.
    interval: ""
    # A pod with more samples is not scraped; 0 means no limit. With 10,000 workers, one pod has 40,000.
    sampleLimit: 100000
    labelLimit: 32
  serviceMonitor:
    # Scrape the operator.
    enabled: false
    labels: {}
    interval: ""
  prometheusRule:
    # Recording rules and alerts: rules/paceline.yaml.
    enabled: false
    labels: {}
  dashboards:
    # Create one ConfigMap per dashboard. The Grafana sidecar finds them by label.
    enabled: false
    labels: {grafana_dashboard: "1"}
    # For example grafana_folder: Paceline
    annotations: {}

networkPolicy:
  # Allow only `metrics.from` and the kubelet to reach the operator.
  enabled: true

podDisruptionBudget:
  # Created only if there is more than one replica.
  enabled: true
