{{- define "paceline.name" -}}
{{- if contains .Chart.Name .Release.Name -}}
{{ .Release.Name | trunc 48 | trimSuffix "-" }}
{{- else -}}
{{ printf "%s-%s" .Release.Name .Chart.Name | trunc 48 | trimSuffix "-" }}
{{- end -}}
{{- end }}

{{- define "paceline.account" -}}
{{ .Values.serviceAccount.name | default (include "paceline.name" .) }}
{{- end }}

{{- /* `helm upgrade --reuse-values` from a chart without image.registry leaves it unset. */ -}}
{{- define "paceline.registry" -}}
{{ .Values.image.registry | default "localhost/paceline" | trimSuffix "/" }}
{{- end }}

{{- define "paceline.image" -}}
{{ .Values.image.repository | default (printf "%s/operator" (include "paceline.registry" .)) }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{- define "paceline.trainerImage" -}}
{{ .Values.trainer.image | default (printf "%s/trainer:%s" (include "paceline.registry" .) .Chart.AppVersion) }}
{{- end }}

{{- /* The operator's variables for the runtime image. `--reuse-values` from a chart without it leaves it unset. */ -}}
{{- define "paceline.runtimeEnv" -}}
{{- $runtime := .Values.runtime | default dict }}
{{- $image := $runtime.image | default (printf "%s/runtime:%s" (include "paceline.registry" .) .Chart.AppVersion) }}
{{- $secrets := list }}
{{- range kindIs "invalid" $runtime.imagePullSecrets | ternary .Values.imagePullSecrets $runtime.imagePullSecrets }}
{{- $secrets = append $secrets .name }}
{{- end -}}
- {name: PACELINE_OPERATOR_RUNTIME_IMAGE, value: {{ $image | quote }}}
- {name: PACELINE_OPERATOR_RUNTIME_PULL_POLICY, value: {{ $runtime.pullPolicy | default .Values.image.pullPolicy | quote }}}
- {name: PACELINE_OPERATOR_RUNTIME_PULL_SECRETS, value: {{ join "," $secrets | quote }}}
{{- end }}

{{- /* The prefix that replaces "docs" at the start of the links in rules and dashboards. */ -}}
{{- define "paceline.docs" -}}
{{ .Values.monitoring.docsUrl | default "docs" | trimSuffix "/" }}
{{- end }}

{{- define "paceline.selector" -}}
app.kubernetes.io/name: paceline-operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "paceline.ownLabels" -}}
{{ include "paceline.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{- /* An object's own labels, then the chart's, then the common ones. Usage: (list $ LABELS) */ -}}
{{- define "paceline.labelsWith" -}}
{{- $root := index . 0 }}
{{- $own := include "paceline.ownLabels" $root | fromYaml }}
{{- merge (dict) (index . 1 | default dict) $own ($root.Values.commonLabels | default dict) | toYaml }}
{{- end }}

{{- define "paceline.labels" -}}
{{ include "paceline.labelsWith" (list . dict) }}
{{- end }}

{{- /* `helm upgrade --reuse-values` from a chart without the security contexts leaves them unset. */ -}}
{{- define "paceline.confined" -}}
{{- with .Values.securityContext }}
{{- toYaml . }}
{{- else -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}
{{- end }}

{{- define "paceline.podSecurity" -}}
{{- with .Values.podSecurityContext }}
{{- toYaml . }}
{{- else -}}
runAsNonRoot: true
seccompProfile: {type: RuntimeDefault}
{{- end }}
{{- end }}

{{- /* Fail if a Prometheus Operator CRD is not installed. Usage: (list $ "PodMonitor") */ -}}
{{- define "paceline.needKind" -}}
{{- $kind := index . 1 }}
{{- $api := printf "monitoring.coreos.com/v1/%s" $kind }}
{{- if not ((index . 0).Capabilities.APIVersions.Has $api) }}
{{- $missing := printf "monitoring.%s.enabled needs the CustomResourceDefinition %ss.monitoring.coreos.com, which is not installed" (untitle $kind) (lower $kind) }}
{{- $todo := "install the Prometheus Operator first, or leave the value false and follow docs/monitoring.md" }}
{{- fail (printf "%s: %s. `helm template` does not query the cluster: pass it --api-versions %s" $missing $todo $api) }}
{{- end }}
{{- end }}
