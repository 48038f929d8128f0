# Word vectors from the text of Python's standard library. Both embedding tables live on the servers, split by row.
# In a cluster, create the volume first:
#   kubectl apply -f manifests/examples/volumes/checkpoints.yaml -f manifests/examples/word-vectors.yaml
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: word-vectors
spec:
  topology: ParameterServer
  checkpoint:
    everySteps: 250
    keep: 1
    to: /tmp/checkpoints # delete its folder word-vectors to train again
  parameterServer:
    replicas: 2
    strategy: Synchronous
    template:
      spec:
        securityContext: {fsGroup: 1000} # so that the servers' user may write to the volume
        containers:
          - name: server
            volumeMounts: [{name: checkpoints, mountPath: /tmp/checkpoints}]
        volumes:
          - name: checkpoints
            persistentVolumeClaim: {claimName: checkpoints}
  workers:
    replicas: 2
    template:
      spec:
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command: [python, -m, paceline.examples.word_vectors]
