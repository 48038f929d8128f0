# Every value of the chart. values.schema.json checks them.

image:
  # Registry and path of both images, for example registry.example.com/team. The default is what `make images` builds.
  registry: localhost/paceline
  # The operator's image, without a tag. Default: `image.registry` followed by /operator.
  repository: ""
  # The operator's tag. Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
# Of the operator, and of the training that `helm test` runs.
imagePullSecrets: []

trainer:
  # Used by `helm test` only: trainings name their own images. Default: `image.registry` followed by /trainer:APPVERSION.
  image: ""

crds:
  # Install the CustomResourceDefinition with the chart, so that upgrades reach it.
  enabled: true
  # Leave it, and with it all trainings, when the chart is uninstalled.
  keep: true
  # Refuse changes of a training's pod templates, which the CustomResourceDefinition alone cannot see.
  admissionPolicy: true

rbac:
  create: true
  # Cluster: look after all namespaces. Namespace: the release's own, with a Role instead of a ClusterRole.
  scope: Cluster

serviceAccount:
  create: true
  # Default: the release's full name.
  name: ""
  annotations: {}

# More than one is for availability: one works, the others watch and wait for its lease.
replicas: 1
resources:
  requests: {cpu: 100m, memory: 192Mi}
  limits: {memory: 512Mi}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
# May also replace prometheus.io/scrape and prometheus.io/port, which are for a Prometheus that goes by annotations.
podAnnotations: {}
podLabels: {}

operator:
  # Seconds between two looks at a training's progress.
  pollSeconds: 5
  # Seconds after its time of grace before a pod that does not go, as on a lost node, is deleted by force.
  forceDeleteSeconds: 60

metrics:
  # Who may reach the metrics of the operator and of training pods, as NetworkPolicyPeers. For example
  # - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  from: []

monitoring: # docs/monitoring.md
  # URL of your copy of the docs folder, for the links in alerts and dashboards. Empty: they are paths in the repository.
  docsUrl: ""
  # Objects for the Prometheus Operator, whose CustomResourceDefinitions must be there. Its Prometheus usually takes
  # only objects with a certain label: `release`, with the name of its own release, in kube-prometheus-stack.
  podMonitor:
    # Scrape the pods of trainings.
    enabled: false
    labels: {}
    # For example 30s. Empty: that of Prometheus.
    interval: ""
    # A pod that shows more than this is not scraped; 0: no limit. A training of 10,000 workers has one pod with 40,000.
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
    # One ConfigMap for each dashboard, for the sidecar of Grafana, which finds them by the label.
    enabled: false
    labels: {grafana_dashboard: "1"}
    # For example grafana_folder: Paceline
    annotations: {}

networkPolicy:
  # Nobody but `metrics.from` and the kubelet reaches the operator.
  enabled: true

podDisruptionBudget:
  # Made when there is more than one replica.
  enabled: true
