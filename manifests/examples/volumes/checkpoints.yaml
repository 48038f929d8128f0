# Storage for the checkpoints of the examples. Servers on several nodes must all mount it, which requires a
# storage class that supports ReadWriteMany.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: checkpoints
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
