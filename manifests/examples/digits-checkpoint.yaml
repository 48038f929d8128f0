# digits.yaml with a checkpoint every 50 steps: delete a pod, and the training resumes. Create the volume first:
#   kubectl apply -f manifests/examples/volumes/checkpoints.yaml -f manifests/examples/digits-checkpoint.yaml
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: digits-checkpoint
spec:
  topology: ParameterServer
  checkpoint:
    everySteps: 50
    to: /checkpoints
    resume: Auto # a new training with this name also resumes
  parameterServer:
    replicas: 2
    strategy: Synchronous
    template:
      spec:
        securityContext: {fsGroup: 1000} # so that the servers' user may write to the volume
        containers:
          - name: server
            volumeMounts: [{name: checkpoints, mountPath: /checkpoints}]
        volumes:
          - name: checkpoints
            persistentVolumeClaim: {claimName: checkpoints}
  runPolicy: {stallTimeoutSeconds: 300} # Restart the training if it hangs.
  workers:
    replicas: 4
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.examples.digits]
