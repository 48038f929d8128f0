# TRL's SFTTrainer with LoRA. torchrun reads the pods from its PET_* variables.
# First apply volumes/checkpoints.yaml. On GPUs, add a limit of `nvidia.com/gpu`.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: trl-sft
spec:
  topology: AllReduce
  runPolicy: {backoffLimit: 3, stallTimeoutSeconds: 300}
  workers:
    launcher: Command
    replicas: 2
    template:
      spec:
        securityContext: {fsGroup: 1000}
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0 # Add trl and peft to it.
            command: [torchrun, -m, paceline.examples.stacks.trl_sft, checkpoints/trl-sft]
            volumeMounts:
              - {name: checkpoints, mountPath: /workspace/checkpoints}
        volumes:
          - name: checkpoints
            persistentVolumeClaim: {claimName: checkpoints}
