{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "paceline.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "paceline.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "paceline.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Istio's ambient mode sends the kubelet's probes from this address, and tunnels scrapes through port 15008.
    - from: [{ipBlock: {cidr: 169.254.7.127/32}}]
    {{- with .Values.metrics.from }}
    - from: {{- toYaml . | nindent 8 }}
      ports: [{protocol: TCP, port: metrics}, {protocol: TCP, port: 15008}]
    {{- end }}
{{- end }}
{{- if and .Values.podDisruptionBudget.enabled (gt (int .Values.replicas) 1) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "paceline.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "paceline.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "paceline.selector" . | nindent 6 }}
{{- end }}
