# A PyTorchJob's shell script, unchanged: it runs once in each pod, and torchrun starts the ranks.
# First apply volumes/checkpoints.yaml. On GPUs, add a limit of two `nvidia.com/gpu`.
apiVersion: paceline.dev/v1alpha1
kind: DistributedTraining
metadata:
  name: command
spec:
  topology: AllReduce
  runPolicy:
    stallTimeoutSeconds: 300 # Restart the job if it hangs.
    protectFromAutoscalers: false # The job saves its own checkpoints, so let Karpenter warn it of a spot interruption.
  workers:
    launcher: Command
    replicas: 2
    processesPerReplica: 2 # This becomes PET_NPROC_PER_NODE.
    template:
      spec:
        securityContext: {fsGroup: 1000}
        containers:
          - name: trainer
            image: localhost/paceline/trainer:0.7.0
            command:
              - sh
              - -ec
              - |
                mkdir -p checkpoints/command
                PYTHONPATH=. torchrun --nnodes=$PET_NNODES --nproc-per-node=$PET_NPROC_PER_NODE \
                  --node-rank=$PET_NODE_RANK --master-addr=$PET_MASTER_ADDR --master-port=$PET_MASTER_PORT \
                  -m paceline.examples.ddp --checkpoint checkpoints/command/latest.pt --slow-rank 3
            volumeMounts:
              - {name: checkpoints, mountPath: /workspace/checkpoints}
        volumes:
          - name: checkpoints
            persistentVolumeClaim: {claimName: checkpoints}
