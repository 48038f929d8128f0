# A plain Job of two pods under torchrun, diagnosed by `paceline observe`. It needs no operator.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: runs
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 1Gi} # Each attempt takes up to 8 MiB for a rank.
---
apiVersion: v1
kind: Service
metadata:
  name: observed
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {job-name: observed}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: observed
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  backoffLimit: 0
  template:
    metadata:
      # Prometheus finds the pods by these labels, and by the names of the container and its port.
      labels: {paceline.dev/training: observed, paceline.dev/scrape: "true"}
    spec:
      subdomain: observed
      restartPolicy: Never
      securityContext:
        runAsNonRoot: true
        fsGroup: 1000 # This changes the group of every file on the volume, so remove it for one that others use.
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: trainer
          image: localhost/paceline/trainer:0.7.0
          command:
            - paceline
            - observe
            - --name=observed
            - --run-dir=/runs/observed
            - --metrics-port=9400
            - --
            - torchrun
            - --nnodes=2
            - --node-rank=$(JOB_COMPLETION_INDEX)
            - --master-addr=observed-0.observed
            - --master-port=29500
          args: [-m, paceline.examples.fsdp, --steps=20000]
          env: [{name: OMP_NUM_THREADS, value: "1"}]
          ports: [{name: metrics, containerPort: 9400}]
          volumeMounts: [{name: runs, mountPath: /runs}]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
      volumes:
        - name: runs
          persistentVolumeClaim: {claimName: runs}
