{{- /*
Refuse the names that the operator needs for itself when a training is applied. The operator checks them too, but can
only report them in the status. As rules of the CRD, these loops would exceed the API server's cost limit.
*/}}
{{- if .Values.crds.admissionPolicy }}
{{- $name := printf "%s-reserved-names" (include "paceline.name" .) }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "paceline.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      - {apiGroups: [paceline.dev], apiVersions: [v1alpha1], resources: [distributedtrainings], operations: [CREATE]}
  validations:
    {{- range $member := list "workers" "parameterServer" "allReduce" }}
    {{- $pod := printf "object.spec.?%s.?template.?spec" $member }}
    - expression: >-
        {{ $pod }}.?containers.orValue([]).all(c,
        c.?env.orValue([]).all(e, !e.name.startsWith('PACELINE_')))
      message: >-
        spec.{{ $member }}.template.spec.containers[].env: the operator sets the variables that begin with PACELINE_;
        remove yours
    - expression: >-
        {{ $pod }}.?volumes.orValue([]).all(v,
        !(v.name in ['paceline-tls', 'paceline-shm'] || v.name == 'paceline-results' && has(object.spec.results)))
      message: >-
        spec.{{ $member }}.template.spec.volumes: the names paceline-tls, paceline-shm and paceline-results are
        reserved by Paceline; choose another
    {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- include "paceline.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
