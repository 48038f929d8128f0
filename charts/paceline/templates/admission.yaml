{{- if .Values.crds.admissionPolicy }}
{{- $name := printf "%s-unchanged" (include "paceline.name" .) }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "paceline.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [paceline.dev]
        apiVersions: [v1alpha1]
        resources: [distributedtrainings]
        operations: [UPDATE]
  matchConditions: # The CRD says which fields may change in a training that is suspended, or has never started.
    - name: not-suspended
      expression: >-
        !oldObject.spec.?runPolicy.?suspend.orValue(false) && oldObject.?status.?phase.orValue('') != 'Suspended'
    - name: started
      expression: >-
        oldObject.?status.?joined.orValue(false) || oldObject.?status.?trained.orValue(false)
        || oldObject.?status.?phase.orValue('Pending') != 'Pending'
        && !(oldObject.status.phase == 'Failed' && oldObject.status.?reason.orValue('') in ['InvalidSpec', 'UnsupportedImage'])
  validations:
    - expression: object.spec.workers.template == oldObject.spec.workers.template
      message: "spec.workers.template cannot be changed: delete and recreate the training"
    - expression: >-
        !has(object.spec.parameterServer) || !has(object.spec.parameterServer.template)
        || object.spec.parameterServer.template == oldObject.spec.?parameterServer.?template.orValue(null)
      message: "spec.parameterServer.template cannot be changed: delete and recreate the training"
    - expression: >-
        !has(object.spec.allReduce) || !has(object.spec.allReduce.template)
        || object.spec.allReduce.template == oldObject.spec.?allReduce.?template.orValue(null)
      message: "spec.allReduce.template cannot be changed: delete and recreate the training"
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
