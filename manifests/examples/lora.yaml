# Fine-tunes distilgpt2 with Hugging Face's Trainer and LoRA. It needs Paceline's extra `frameworks`, and downloads
# 350 MB. To see a worker replaced, add `--kill worker-1@20s` to `paceline run`. In a cluster, create the volume first:
#   kubectl apply -f manifests/examples/volumes/checkpoints.yaml -f manifests/examples/lora.yaml
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: lora
spec:
  topology: ParameterServer
  checkpoint:
    everySteps: 20
    keep: 1
    to: /tmp/checkpoints # delete its folder lora to train again
  parameterServer:
    replicas: 1
    strategy: Synchronous
    template:
      spec:
        securityContext: {fsGroup: 1000} # so that the server's user may write to the volume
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
            image: localhost/paceline/trainer:0.7.0 # add transformers, accelerate and peft to it
            command: [python, -m, paceline.examples.lora]
