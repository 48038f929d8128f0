apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "paceline.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "paceline.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {{- include "paceline.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "paceline.labelsWith" (list . .Values.podLabels) | nindent 8 }}
      annotations:
        {{- $scraped := dict "prometheus.io/scrape" "true" "prometheus.io/port" "8080" }}
        {{- merge dict .Values.podAnnotations $scraped | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ include "paceline.account" . }}
      securityContext: {{- include "paceline.podSecurity" . | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.extraVolumes }}
      volumes: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: operator
          image: {{ include "paceline.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext: {{- include "paceline.confined" . | nindent 12 }}
          env:
            - {name: PACELINE_OPERATOR_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: PACELINE_OPERATOR_IDENTITY, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PACELINE_OPERATOR_LEADER_ELECTION, value: "true"}
            - {name: PACELINE_OPERATOR_LEASE, value: {{ include "paceline.name" . }}}
            - {name: PACELINE_OPERATOR_WEB, value: ":8080"}
            - {name: PACELINE_OPERATOR_POLL_SECONDS, value: {{ .Values.operator.pollSeconds | quote }}}
            - {name: PACELINE_OPERATOR_FORCE_DELETE_SECONDS, value: {{ .Values.operator.forceDeleteSeconds | quote }}}
            - {name: PACELINE_OPERATOR_METRICS_FROM, value: {{ .Values.metrics.from | toJson | quote }}}
            {{- include "paceline.runtimeEnv" . | nindent 12 }}
            {{- if .Values.refuseRootImages }}
            - {name: PACELINE_OPERATOR_REFUSE_ROOT_IMAGES, value: "true"}
            {{- end }}
            {{- with (.Values.record | default dict).to }}
            - {name: PACELINE_OPERATOR_RECORD_TO, value: {{ . | replace "$" "$$" | quote }}}
            {{- end }}
            {{- if eq (toString (.Values.record | default dict).logs) "false" }}
            - {name: PACELINE_OPERATOR_RECORD_LOGS, value: "false"}
            {{- end }}
            {{- if eq .Values.rbac.scope "Namespace" }}
            - {name: PACELINE_OPERATOR_WATCH, value: {{ .Release.Namespace }}}
            {{- end }}
            {{- if and (eq .Values.rbac.scope "Cluster") (.Values.nodeHealth | default dict).enabled }}
            - {name: PACELINE_OPERATOR_NODE_HEALTH, value: {{ omit .Values.nodeHealth "enabled" | toJson | quote }}}
            {{- end }}
            {{- if eq (.Values.operator.logFormat | default "text") "json" }}
            - {name: PACELINE_OPERATOR_LOG_FORMAT, value: json}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.extraVolumeMounts }}
          volumeMounts: {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: metrics, containerPort: 8080}
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 30
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
