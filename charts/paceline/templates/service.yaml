# The ServiceMonitor finds the operator's pods through this Service.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "paceline.name" . }}-metrics
  namespace: {{ .Release.Namespace }}
  labels: {{- include "paceline.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "paceline.selector" . | nindent 4 }}
  ports:
    - {name: metrics, port: 8080, targetPort: metrics}
