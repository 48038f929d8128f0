# DeepSpeed's engine with ZeRO, under its own launcher. That runs once in each pod, so it needs no SSH.
# First apply volumes/checkpoints.yaml. On GPUs, add a limit of `nvidia.com/gpu`.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: deepspeed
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
            image: localhost/paceline/trainer:0.7.0 # Add deepspeed to it.
            command:
              - deepspeed
              - --hostfile=$(PACELINE_HOSTFILE)
              - --no_ssh
              - --node_rank=$(RANK)
              - --master_addr=$(MASTER_ADDR)
              - --master_port=$(MASTER_PORT)
              - --module
              - paceline.examples.stacks.zero
              - --stage=2
              - --checkpoints=checkpoints/deepspeed
            volumeMounts:
              - {name: checkpoints, mountPath: /workspace/checkpoints}
        volumes:
          - name: checkpoints
            persistentVolumeClaim: {claimName: checkpoints}
