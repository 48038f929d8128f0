# TRL's GRPOTrainer under `accelerate launch`, whose --num_processes counts the ranks of all pods.
# First apply volumes/checkpoints.yaml. On GPUs, add a limit of `nvidia.com/gpu`.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: trl-grpo
spec:
  topology: AllReduce
  runPolicy: {backoffLimit: 3, stallTimeoutSeconds: 300}
  workers:
    launcher: Command
    replicas: 2
    processesPerReplica: 1 # Set this to the GPUs of a pod, so that WORLD_SIZE counts all ranks.
    template:
      spec:
        securityContext: {fsGroup: 1000}
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0 # Add trl to it.
            command:
              - accelerate
              - launch
              - --multi_gpu
              - --num_machines=$(PET_NNODES)
              - --num_processes=$(WORLD_SIZE)
              - --machine_rank=$(RANK)
              - --main_process_ip=$(MASTER_ADDR)
              - --main_process_port=$(MASTER_PORT)
              - --module
              - paceline.examples.stacks.trl_grpo
              - checkpoints/trl-grpo
            volumeMounts:
              - {name: checkpoints, mountPath: /workspace/checkpoints}
        volumes:
          - name: checkpoints
            persistentVolumeClaim: {claimName: checkpoints}
