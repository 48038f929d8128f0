{{- with .Values.monitoring.podMonitor }}
{{- if .enabled }}
{{- include "paceline.needKind" (list $ "PodMonitor") }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "paceline.name" $ }}-training
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "paceline.labelsWith" (list $ .labels) | nindent 4 }}
spec:
  namespaceSelector:
    {{- if eq $.Values.rbac.scope "Cluster" }}
    any: true
    {{- else }}
    matchNames: [{{ $.Release.Namespace }}]
    {{- end }}
  selector:
    matchLabels: {paceline.dev/scrape: "true"}
    matchExpressions:
      - {key: paceline.dev/training, operator: Exists}
  sampleLimit: {{ int64 .sampleLimit }}
  labelLimit: {{ int64 .labelLimit }}
  podMetricsEndpoints:
    # Each process of a pod has its own port (metrics, metrics-1, ...), and `port` can name only one of them.
    # Kubeflow names the container of an observed job pytorch or node.
    - relabelings:
        - sourceLabels: [__meta_kubernetes_pod_container_name, __meta_kubernetes_pod_container_port_name]
          regex: (trainer|server|pytorch|node);metrics(-[0-9]+)?
          action: keep
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
        - {targetLabel: job, replacement: paceline-training}
      {{- with .interval }}
      interval: {{ . }}
      {{- end }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.serviceMonitor }}
{{- if .enabled }}
{{- include "paceline.needKind" (list $ "ServiceMonitor") }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "paceline.name" $ }}-operator
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "paceline.labelsWith" (list $ .labels) | nindent 4 }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "paceline.selector" $ | nindent 6 }}
  endpoints:
    - port: metrics
      honorLabels: true # metrics about a training keep the training's namespace
      {{- with .interval }}
      interval: {{ . }}
      {{- end }}
{{- end }}
{{- end }}
