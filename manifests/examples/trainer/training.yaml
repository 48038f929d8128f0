# The tutorial's job. In this folder, run: paceline submit training.yaml --code .
# It needs the ReadWriteMany claim `team`. On GPUs, add a limit for `nvidia.com/gpu`.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: train
spec:
  runPolicy:
    keepProgress: true # Save before a drain, and resume afterwards.
    stallTimeoutSeconds: 300 # Restart the job if it hangs.
  record: {to: "pvc://team/runs"}
  workers:
    launcher: Command
    replicas: 2
    template:
      spec:
        securityContext: {fsGroup: 1000}
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [torchrun, train.py, --output-dir, /team/out]
            volumeMounts:
              - {name: team, mountPath: /team}
        volumes:
          - name: team
            persistentVolumeClaim: {claimName: team}
