{{- $wanted := .Values.rbac.aggregateRoles }}
{{- if kindIs "invalid" $wanted }}
{{- $wanted = and .Values.rbac.create (eq .Values.rbac.scope "Cluster") }}
{{- end }}
{{- if $wanted }}
# Kubernetes adds these rules to its standard roles. Without them, `kubectl get all` fails for those roles' users.
# They are kept with the trainings on uninstall, so that their owners can still delete those.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "paceline.name" . }}-view
  {{- if .Values.crds.keep }}
  annotations:
    helm.sh/resource-policy: keep
  {{- end }}
  labels:
    {{- include "paceline.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
  - apiGroups: [paceline.dev]
    resources: [distributedtrainings, distributedtrainings/status, distributedtrainings/scale]
    verbs: [get, list, watch]
---
# Only the operator may write the status.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "paceline.name" . }}-edit
  {{- if .Values.crds.keep }}
  annotations:
    helm.sh/resource-policy: keep
  {{- end }}
  labels:
    {{- include "paceline.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
  - {apiGroups: [paceline.dev], resources: [distributedtrainings], verbs: [create, update, patch, delete, deletecollection]}
  - {apiGroups: [paceline.dev], resources: [distributedtrainings/scale], verbs: [update, patch]}
{{- end }}
