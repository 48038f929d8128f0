# Fine-tunes all of GPT-2 with FSDP2. It needs `pip install transformers`, and downloads 550 MB. To see it resume, add
# `--kill worker-1@60s` to `paceline run`. In a cluster, create the volume first, with its size raised to 4Gi:
#   kubectl apply -f manifests/examples/volumes/checkpoints.yaml -f manifests/examples/sharded-gpt2.yaml
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: sharded-gpt2
spec:
  topology: AllReduce
  checkpoint:
    everySteps: 8
    keep: 1
    to: /tmp/checkpoints # delete its folder sharded-gpt2 to train again
  gradients:
    maxNorm: 1.0
  allReduce:
    template:
      spec:
        securityContext: {fsGroup: 1000} # so that the coordinator's user may write to the volume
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
        securityContext: {fsGroup: 1000}
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0 # add transformers to it
            command: [python, -m, paceline.examples.sharded_gpt2]
            volumeMounts: [{name: checkpoints, mountPath: /tmp/checkpoints}]
        volumes:
          - name: checkpoints
            persistentVolumeClaim: {claimName: checkpoints}
